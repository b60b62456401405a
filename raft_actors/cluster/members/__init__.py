"""A group's members as Ray actors: where they are placed, how they are created and found, and what state they are in.

placement.py decides, from what ../nodes.py has found on the nodes, and actors.py acts.
"""
