"""How each kind of Python object in a durable object's state is pickled and loaded.

Start with pickling.py. A reduction is what `__reduce__` returns: the recipe by which a load builds an object.

- pickling.py: pickles and loads attributes, table entries and results, with the rules of the other files.
- reductions.py: chooses the rule for each pickled object. finders.py: resolves the names in a pickle during a load.
- kinds.py: the table of types, which says whether a class's values can change, and which rule saves them.
- parts.py: lists the objects inside a value.
- primitives.py: saves locks, events, semaphores and queues without their waiters.
- in_place.py: loads the queues and events of threads into the objects that `__init__` has made.
- resources.py: what is saved of threads, executors and child actors.
- ray_handles.py: saves actor handles and placement groups.
- discarding.py: whether a discarded object leaves something running, so that its process has to end.
- ended.py: saves threads and tasks so that they load as having ended.
- init_tasks.py: which tasks and timers of `__init__` a restart cancels.
- references.py: saves an `ObjectRef` as its value or error.
- views.py: saves views of arrays and dicts as views.
- overlaps.py: finds the arrays and buffers that share memory.
- pandas_blocks.py: keeps the copy-on-write of pandas working after a load.
- load_hooks.py: whether loading a pickle runs the user's code.
- trials.py: keeps a trial load, which checks that a pickle can be loaded, from changing the living object.
- unsaveable.py: the error for a value that cannot be saved.
- missing_classes.py: reads attributes without their classes.
"""
