"""`assert_survives_crashes`: runs a user's scenario on a durable actor, with one crash in each run.

Each run is a Ray job with a driver process and a namespace of its own. So the scenario's globals and actor names are
fresh, and a scenario that hangs can be killed. In such a job every store name means the test's store, so a scenario
that connects to "prod" never reaches the real one.

- assertion.py: the public function. failure.py: its error.
- verdict.py: which runs are made, and what their results mean.
- runs.py: starts one run as a Ray job. driver.py: the driver process of that job. leftovers.py: cleans up after it.
- probe.py: reports calls and commits from inside the actor. monitor.py: hears them, and says when to crash.
- values.py: compares the scenario's results, and describes the actor's attributes.
"""
