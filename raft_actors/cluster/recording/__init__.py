"""Where a group's run is recorded: the run's directory, and the note on Ray's head that names it.

The actor that writes the run is ../recorder.py.
"""
