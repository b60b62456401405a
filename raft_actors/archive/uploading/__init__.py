"""The parts of the leader's upload loop. Each part keeps the state of one duty, and archive/uploader.py connects them.

No part decides that a flush is complete: only `Uploader._check` does.
"""
