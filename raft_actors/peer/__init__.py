"""Threads and time around one core.

Here:   one peer. Thread-free, clock-free classes that decide (engine, leadership, window, feed, membership), daemons
        that drive them (runtime), and the interface to Ray (transport, actor).
See also: rules of Raft (core), bytes on a disk (storage), starting and supervising peers (cluster).
"""
