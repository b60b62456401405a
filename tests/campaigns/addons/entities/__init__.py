"""The campaign of entities: a bank whose accounts transfer money and set timers, while processes are killed.

accounts.py has the entities' class, calls.py the load, play.py the faults, and verdict.py the checks.
"""
