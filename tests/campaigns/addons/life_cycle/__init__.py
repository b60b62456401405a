"""The campaign of an entity's life cycle: hosts in memory, under calls and every way out, all overlapping in time.

world.py plays one seed, accounts.py has the entities' classes, and outages.py the faults of the store. history.py
records what happens, and model.py judges that record.

A seed chooses the settings and the events, but the threads are real. So a failed seed may need several repeats to fail
again, and each failure comes with its world's history.
"""
