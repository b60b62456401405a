"""Lists, reads, deletes, copies and repairs stored states from any process, without calling their actors.

- listing.py: `kv.list_durable`, which describes each durable actor and each collection of entities.
- inspection.py: `kv.read_durable`.
- removal.py: removes a state's keys, for `kv.delete_durable`.
- copying.py: `kv.admin.copy_durable`, which replaces one state by a copy of another.
- repairing.py: lists the stored messages of `kv.send`, and repeats or removes one.
"""
