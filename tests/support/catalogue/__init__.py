"""The test suites of Ruaft and of MIT's Raft labs, re-created to run both on Ray and in the simulator.

A "row" is one test, under its original name, and a "lab" is the group on which it runs.

    lab.py        the operations that a row may use
    rows_*.py     the rows
    ray_lab.py    a lab of Ray actors, for tests/integration/cluster/test_catalogue.py
    service*.py   the rows for the key-value store

tests/simulation/catalogue has the simulated lab, and tests/campaigns/catalogue repeats all rows on Ray.

Indexes are relative to the first command's index, because a group writes an entry when it starts. Where an original
test is flawed, the row tests what the original intended.

Some tests of Ruaft (at f5ff464) and of MIT's labs (of 2026) are not rows:

    Ruaft's unit tests                    tests/unit/core/test_unit_rows_of_ruaft.py
    Ruaft's tests with held messages      tests/integration/cluster/test_interception.py
    lab 2, one server                     tests/unit/kv/test_client.py, tests/integration/cluster/test_store.py
    lab 4A, a replicated state machine    tests/integration/cluster/test_state_machine_rows.py
    the labs' network, labrpc             test_profiles.py, test_wire.py and test_wire_exactly_once.py in tests/unit
    the memory use of a store             tests/unit/kv/test_memory_use.py

Three parts are left out. Lab 5 needs shards, and a store is one group. The lock of lab 2 is built by the client,
whereas this store has locks of its own. MemPutManyClientsReliable forbids a server to remember its clients, and a
server here keeps a bounded number of sessions on purpose.
"""
