"""Runs in a process that deploys or calls entities. A host is such a process too, when it calls another host.

- deployment.py: `kv.entities`, which starts or replaces the hosts.
- handles.py: `sessions["ann"].say.remote(...)`. entity_ids.py checks the ids.
- mapping.py: `sessions.map(...)`. map_sender.py sends its rows in pieces.
- data_frame.py: `sessions.to_frame(...)`, which reads the stored states into pandas.
- ray_route.py: starts and finds the hosts on Ray. in_memory.py does that in a test.
"""
