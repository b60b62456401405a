"""The path of a durable actor's call, from the method's wrapper to the answer.

- wrappers.py: how a method becomes a call.
- instance.py: runs one call, waits for its commit, and runs the call again if the commit was undone.
- nested.py: methods and blocks that run inside a call, or as background work.
- hints.py: the advice to let calls overlap.
"""
