"""In a simulated task, Ray's tasks and actors are further simulated processes, and no call reaches a real Ray.

gate.py       diverts Ray's functions in the threads of a simulation: to cluster.py, or to an error
internals.py  the private names of Ray that this takes
cluster.py    the functions that are simulated, such as `ray.get`, and remote functions
actors.py     actors, their handles, and the order of their calls
calls.py      one call of a remote function or a method: its options, its arguments and its attempts
objects.py    refs, their owners, and the copies that travel between processes

docs/guide/simulation.md lists the subset. tests/support/simulation/like_ray.py compares it with Ray.

Any subprocess can reach a real Ray, and so can a thread that was started elsewhere. A thread that a task or a scenario
starts can never use the real Ray, even afterwards, so do not share a thread pool with real Ray code. The simulation
relies on some of Ray's internals, and rejects every Ray call if your release of Ray lacks them.

These are rejected:

- A durable actor or an entity: test on Ray, with `kv_ray_store`, or for actors `kv.testing.assert_survives_crashes`.
- Threaded actors, concurrency groups, or a Ray call in a thread: use `async def`, or call from the task itself.
- A generator as a task or method: return a list.
- A ref or handle from elsewhere, or in a pickle: create it in the task, or store the actor's name.
- Over 2,000 tasks and actors: use a smaller input.
- `resources`, `runtime_env`, placement groups, `exit_actor`, `sys.exit` in an actor, `__ray_*__` except
  `__ray_terminate__`, Ray's libraries: run that part on Ray.

The simulation follows Ray's rules when a process dies. These matter most, and actors.py has the rest:

- **A task has three retries by default,** for crashes and `retry_exceptions` together. Then `ray.get` raises
  `WorkerCrashedError`, or the task's own error.
- **When an actor dies, each call that was sent to it uses up a retry,** even one that had not begun. The calls are
  resent in any order. A call with no retry left raises `ActorUnavailableError`, or `ActorDiedError` if the actor has no
  restart left.
- **Tasks, actors and refs die with the process that created them,** except detached actors.

These are the differences from Ray:

- `ray.cancel` interrupts any wait of a task. On Ray, a blocking call may finish first.
- A call that is cancelled while queued in a plain actor always runs. On Ray, it is sometimes dropped.
- Each task gets fresh globals. On Ray, a worker keeps them between tasks.
- Processes start within milliseconds. On Ray, tasks queue, and a start can take seconds.
- No node, object or Ray call is lost, even if a client is cut off. On Ray, all can be.
- Drivers without a `namespace` share one. On Ray, each has its own.
- An async method's result is copied at once, and a `bytearray` stays one. On Ray, it is copied later, and may arrive as
  `bytes`.
- A remote call's unretrieved exception is ignored; a background coroutine's unretrieved exception is raised when the
  simulation ends. Ray logs both exceptions.
"""
