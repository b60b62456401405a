"""The bytes that processes agree on: entries, batches, slices of snapshots, and the messages that carry them.

Never:  clocks, threads, sockets, Ray. docs/FORMATS.md has the layouts.
"""
