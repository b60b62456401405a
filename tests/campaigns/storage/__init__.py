"""Five campaigns that test the storage, all but the last on a simulated file system.

    crashes.py    a kill or a power cut at every system call
    damage.py     every possible corruption of a bit, byte, length or sector
    failures.py   an I/O error at every system call
    fuzz.py       mutated input for every decoder
    lost_files.py another program changes the files of a running member

A campaign consists of numbered units. A unit takes a few seconds, and its number determines all that it does.
"""
