"""From the attributes of a durable object to bytes, and back.

Start with tracker.py. A *snapshot* pickles the attributes, and compares the bytes with those of the last snapshot. A
*table* is a `kv.Table`, whose *entries* are pickled one by one. A *reduction* is what `__reduce__` returns: the recipe
by which a load builds an object.

- kinds.py: the table of types, which says what can change. parts.py: the objects that a value consists of.
- attributes.py: which attributes are the state. class_attributes.py: warns of state that belongs to the class.
- tracker.py: what has changed in the attributes. entries.py: what has changed in a table.
- items.py: what a `kv.List` adds to that. places.py: warns of a plain dict or list in the place of either.
- diffs/: what has changed in a large dict, list, set or deque of constant items.
- aliases.py: the objects that the entry of a table shares with an attribute, or with another entry.
- pickling.py: how a value is pickled. primitives.py: locks, events and queues. views.py: views of arrays and dicts.
- overlaps.py: which arrays and buffers show the same memory. frames.py: the copy-on-write of pandas.
- resources.py: threads, executors and child actors. ended.py: saved threads and tasks. references.py: `ObjectRef`s.
- init_tasks.py: which tasks and timers of `__init__` a restart cancels.
- in_place.py: the queues and events that a restart does not replace. unsaveable.py: the error for all other objects.
- finalizers.py: keeps objects with a `__del__` out of a trial load.
- losses.py: warns of a value that would come back changed. differences.py: compares a value with its loaded copy.
- secret_attributes.py: warns of a saved attribute that looks like a secret.
- unpickling.py: reads attributes without their classes.
- pieces.py: compares large arrays in place. packing.py: takes small buffers out of a pickle.
- chunks.py: splits large values. pages.py: joins small entries of a table. fingerprints.py: hashes a value's content.
"""
