"""Simulates many concurrent callers of locks, barriers, queues and rate limiters, using the real client.

The client's threads run as steps on one event loop in virtual time, so a seed determines the whole run.
"""
