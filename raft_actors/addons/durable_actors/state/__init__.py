"""Converts the attributes of a durable object to stored bytes, and back.

For example, a call runs `self.count += 1`. A *dirty check* then pickles the attributes, compares the bytes with those
of the last dirty check, and returns the changes: here the new pickle of `count`. Start with changes/tracker.py.

- changes/: finds what has changed, and decides which keys store the bytes.
- objects/: how each kind of object is pickled and loaded, such as a lock, a thread or the view of an array.
- warnings/: warns of state that a restart would lose or change, and of attributes that look like secrets.
"""
