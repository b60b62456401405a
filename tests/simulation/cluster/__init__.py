"""A simulated Ray cluster, on which the product's keeper runs unchanged in virtual time.

    simulation.py   the seed, the event loop and the trace of one run, which is called a *world*
    processes.py    processes whose blocking threads run on that event loop
    ray.py          nodes that join, drain, hang and die; named actors that Ray restarts
    ports.py        the keeper's parameters (raft_actors/cluster/keeper/ports.py), connected to this Ray
    calls.py        which methods of those ports change something, and so are points at which the keeper crashes
    model/          fast models of the members, their disks and the archive

The worlds in ../keeper and ../repairs use the models. The worlds in ../archives run real members and a real archive.
"""
