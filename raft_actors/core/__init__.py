"""Raft itself: one event in, a list of effects out (Ongaro and Ousterhout, "In Search of an Understandable Consensus
Algorithm", cited as Raft §; Ongaro, "Consensus: Bridging Theory and Practice", cited as dissertation §).

The core is a pure state machine, like etcd's Raft library: it uses no clock, random numbers, thread, file, socket or
Ray. The peer (raft_actors/peer/) drives it: it feeds in events, which carry the time, and performs the effects. Votes
are counted by the id of a member's data directory.

The contract. `step.step(state, event)` is the entry point; no other code writes to a `State`. It never blocks, and
raises only AssertionError for a broken invariant, after which the state must not be used. Read in this order:

what exists         types, entries, messages, events, effects
what can be varied  rules (quorums, and three more decisions that a simulation may change), settings
what a peer knows   log, configuration, progress, state
the entry point     step: which rule an event goes to
what rules share    persistence (writes, and what waits for them), roles (Raft §5.1)
Raft                election (§5.2), replication and following (§5.3, §5.4), snapshotting (§7)
the dissertation    reads (§6.4), membership and promotion (§4), transfer (§3.10)
our additions       incarnations (process restarts), log_time (time that the group agrees on), free_space (full disks),
                    read_lease (reads that trust clocks, on request), standby and latency (thrifty replication),
                    loss (sending more while calls are lost)
what must be true   invariants of a state and of a step; outbox: nothing leaves before its write is durable

This file imports nothing: a server needs only types and entries, and importing the rules would slow its start.
"""

if not __debug__:
    raise ImportError(
        "raft_actors rejects python -O, because its assertions protect the replicated state: "
        "run Python without -O and unset PYTHONOPTIMIZE"
    )
