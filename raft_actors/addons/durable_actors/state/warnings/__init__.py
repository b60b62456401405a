"""Warns of state that is saved, or left unsaved, in a way that the user probably does not intend.

- losses.py: warns of a value that would come back changed after a restart.
- differences.py: compares a value with its loaded copy, for losses.py.
- module_globals.py: recognises a decorated function or a marker of a module in a value, for losses.py.
- removed_attributes.py: warns of a `__getstate__` that removes an attribute from the live object.
- id_keys.py: warns of a key that is the `id()` of a saved object.
- places.py: warns of a plain dict or list in the place of a `kv.Table` or `kv.List`.
- secret_attributes.py: warns of a saved attribute that looks like a secret.
"""
