"""Brings raft-actors and the user's packages to the nodes that lack them.

packages.py says which packages these are, and which versions will do. They travel in one of two ways:

- In a runtime environment (packages.py), which any task can have, and which can use pip. But that environment is fixed
  when an actor is created, from the nodes that exist then.
- As one file on Ray's head (release.py), which an actor unpacks at each start if its node has another release or none.

job_environment.py keeps the runtime environment of the caller's job out of both.
"""
