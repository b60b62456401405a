"""Lets the calls of a class with `write_behind_s` answer before they are committed: *write-behind*.

- answering_early.py: the path of such a call, which limits what a crash can lose, and reports a loss.
- deferring.py: decides which calls answer at once, and runs one dirty check and one commit for many of them.
- records.py: remembers more calls than an ordinary durable actor does.
- confirmation.py: `kv.committed`, with which a caller waits until its calls are committed.
"""
