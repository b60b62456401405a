"""The model of network faults, which runs in every process that sends messages, and in the simulator.

- rules.py: a message, and the kinds of rules that can apply to it.
- plan.py: the active rules, and their decision for each message.
- transit.py: the messages that are delayed or held.
- wire.py: applies the decisions to a process's Ray calls. Only this file needs Ray.

The rest of `faults` is the injector that hands out the rules. Peers and clients import only this folder.
"""
