"""The bytes that processes agree on: entries, batches, slices of snapshots, and the messages that carry them.

Never:  clocks, threads, sockets, Ray. docs/internals/formats.md has the layouts.
"""
