"""Keeps the Ray calls of a simulated task away from every real Ray.

gate.py       diverts Ray's functions in the threads of a simulation, and rejects the calls
internals.py  the private names of Ray that this takes
"""
