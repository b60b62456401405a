"""Helpers that every part of the project uses, and that know nothing of Raft or the store.

checks.py         rejects a wrong argument of a public call
clock.py          the machine's clocks, and the interfaces through which a simulation passes in its own
closing.py        the base class of objects that a `with` block closes
command_line.py   argument types for numbers and paths on a command line
failures.py       tracks the errors that repeat in a retry loop
generators.py     finds the generators that are running the calling code
preflight.py      checks that a node has the system calls that members need
process.py        keeps a process's pauses short and its memory small
retry.py          exponential backoff
signatures.py     reads signatures whose annotations cannot be evaluated
system.py         all that differs between Linux and macOS
"""
