"""`Simulation.task` runs a user's function as a simulated process, which faults can kill and pause.

task.py          a task: its function and arguments, its result, and a new process after each kill
job.py           submits a task again if a kill has ended it with Ray's error
process.py       one such process: its thread, its events and its waits
replacements.py  makes `time.sleep` and a few other functions virtual in such a thread
files.py         notices what a task does to files, and lets a kill land there
variables.py     keeps the variables of modules and classes from surviving a kill

simulation/backends.py makes `kv.connect` mean the simulated store there.
"""
