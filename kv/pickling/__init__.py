"""Pickles the values of the store and of durable actors, so that another job or a later release can load them.

Start with pickles.py. kv/protocol/values.py and durable actors call its `dumps` and `loads`.

- pickles.py: the pickler and the unpickler, which store a class of the user's script by its name and its definition.
- classes.py: finds the reader's class for a stored name. class_builder.py: loads a stored class definition.
- type_rules.py: the table of the types that need a rule of their own, and `kv.TypeRule`, with which users add rows.
- subclasses.py: the rules for subclasses of standard types. library_types.py: the rules for other libraries' objects.
- iterators.py: the rules for `itertools.count` and `cycle`, which Python no longer pickles.
- bytecode.py: keeps another Python's code from running. generated_methods.py: replaces such code in a dataclass.
- older_pythons.py: loads the standard library's objects whose pickles have changed.
- stored_names.py: the functions that stored pickles call.
- new_fields.py: gives a loaded object the defaults of the fields that its class has gained.
"""
