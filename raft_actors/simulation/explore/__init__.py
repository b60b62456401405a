"""`explore` runs a user's scenario under random faults, and shrinks the first failure to the fewest faults.

search.py         the public call: a first run without faults, and then the runs with faults
outline.py        what the first run shows: the clients, the tasks, and the times of their writes
outside.py        where the tasks change the outside world in that run
machine_check.py  checks in other processes that a user's class is deterministic
schedule.py       the faults of each run
stalls.py         brief pauses of tasks, which reorder their calls
trial.py          one run: a seed, a list of faults and the settings, and how the scenario failed in it
shrinking.py      drops the faults that the failure does not need, and shortens the others
story.py          the calls and the faults of the shrunk failure, in the order of time
user_calls.py     notes those calls as the user wrote them
report.py         the error's message, and the code that repeats the failure

faults/random_lists.py draws the faults.
"""
