"""The options of a start, the settings that a group stores, and the checks that the two agree.

options.py is the place to start reading.
"""
