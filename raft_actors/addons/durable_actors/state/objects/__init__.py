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

What plain pickling would get wrong:

- *Incomplete pickles.* Known classes have a rule that saves the whole object or rejects it. Rules and trial loads run
  inside the dirty check, so a rejection precedes every write and answer. A trial gets a placeholder for the durable
  object, and only a failure that names it is excused: excusing more would commit unloadable states. No warning decides
  what is saved. A new rule belongs in `state/objects` if it needs the actor, and otherwise in
  `kv/pickling/type_rules.py`.
- *Shared memory.* After a load, a write must reach the objects that it reached before. So overlapping views are saved
  as offsets into their common memory, and pandas blocks with their sharing. An overlap between an attribute and an
  entry is an error.
- *`ObjectRef`s.* Becoming ready is a background change. A dirty check first attributes the call's changes, then polls
  the references, and repeats if one is ready. Both results enter one checkpoint, with no user code between them. So a
  saveable value that a call has read is committed before the answer, and a call that only waits gets no partial record.
"""
