"""Runs in the caller's process: the driver, task or actor that starts, changes, backs up, recovers or stops a group.

group.py is the public API, and the place to start reading.
"""
