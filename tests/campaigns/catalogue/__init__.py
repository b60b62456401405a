"""The test suites of Ruaft and of MIT's Raft labs, re-created to run both on Ray and in the simulator.

A "row" is one test, under its original name, and a "lab" is the group on which it runs.

    lab.py        the operations that a row may use
    rows_*.py     the rows
    ray_lab.py    a lab of Ray actors, for tests/integration/cluster/test_catalogue.py
    sim_lab.py    a simulated lab, for tests/simulation/sim/test_catalogue.py
    service*.py   the rows for the key-value store
    campaign.py   repeats all rows on Ray: `make campaign NAME=catalogue`
"""
