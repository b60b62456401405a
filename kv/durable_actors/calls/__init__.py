"""The path of a durable actor's call, from the method's wrapper to the answer.

- wrappers.py: how a class becomes durable. methods.py: how a method becomes a call.
- ray_methods.py: the methods of a Ray actor that the user has not written.
- instance.py: runs one call, waits for its commit, and runs the call again if the commit was undone.
- answering_early.py: what write-behind adds to that path, and the actor's side of `kv.committed`.
- lifecycle.py: builds the object for the calls, at the start and after a failed commit.
- crashes.py: stops a call that keeps killing its process, and slows other crash loops down.
- nested.py: methods and blocks that run inside a call, or as background work.
- sending.py: builds a message of `kv.send`. delivery.py: applies one. own_messages.py: an actor's messages to itself.
- lock_waits.py: cancels a message that waits for a lock which no code could release.
- progress.py: commits in the middle of a body, as in a resumable loop.
- streams.py: the body of a generator's call. generators.py: hands its items to the consumer.
- hints.py: advice on overlapping calls and on timers. watchdog.py: the warnings about long calls and background work.
"""
