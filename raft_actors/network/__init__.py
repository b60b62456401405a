"""How a call reaches another process, with and without faults: names, lookups, bounds, and the fault model.

Never:  what a call means. Peers, servers and clients all use this folder, and know nothing of each other.
"""
