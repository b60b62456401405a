"""A campaign that tests the log's durability on a real ext4 file system that loses its unsynced writes.

A child process (child.py) writes a random workload (workload.py) to a disk (disk.py). image.py kills the process or
cuts the power, and oracle.py checks what the next start recovers.
"""
