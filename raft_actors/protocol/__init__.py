"""The wire and disk encodings of log entries, client batches, snapshot slices and messages.

These modules do no I/O. docs/internals/formats.md has the layouts that are stored.
"""
