"""One member's durable state on its local disk: the write-ahead log, snapshots, and crash recovery.

Start with interface.py (the durability guarantees), then wal.py (writing the log) and recovery.py (reading it back).
"""
