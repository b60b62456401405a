"""`Simulation.task` runs a user's function as a simulated process, which faults can kill and pause.

task.py          a task: its function and arguments, its result, and a new process after each kill
job.py           submits a task again if a kill has ended it with Ray's error
process.py       one such process: its thread, its events and its waits
replacements.py  makes `time.sleep` and a few other functions virtual in such a thread
files.py         notices what a task does to files, and lets a kill land there
variables.py     keeps the variables of modules and classes from surviving a kill

simulation/backends.py makes `kv.connect` mean the simulated store there.

The reasons for this design:

- *A task has a thread, but only for its stack,* so deployed workers run unchanged. Greenlets would leave no thread to
  report a hang.
- *A few functions are replaced, during a task's turn:* the clocks of `time` except those of CPU time, `time.sleep`,
  `asyncio.run`, `os._exit`, `os.getpid` and `os.kill`. Replacing them for all threads would change every store and
  library in the process. Any other real wait stops the simulation with a warning, but cannot change the order.
  Scheduling a user's threads would need a model of every lock.
- *Ray's tasks and actors are a closed subset,* because a loose imitation would report bugs that Ray cannot have. Ray's
  public functions are diverted for the life of the process, so no simulated call reaches a real store. Ray Client's
  hook is private, and would fail open.
- *Values are copied,* as on Ray, except `sim.outside`. Shared arguments would hide the bugs that come from Ray's
  copies, and invent others.
- *Every task is killed, even a driver.* Otherwise one harmless Ray call would exempt a function from the search.
- *A job that a kill has ended is submitted again,* which shows what it left half done. Reporting Ray's error would flag
  every actor without `max_restarts`. The third such error is a finding, and a run has at most two kills of Ray's
  processes, since enough kills end any job.
- *There is one store.* Merging a second into it, or keeping deleted data, would give results that Ray does not.
"""
