"""Brings raft-actors and the user's packages to the nodes that lack them.

packages.py says which packages these are, and whether a process has a usable version (`is_usable`). Who adds a missing
package depends on whose process it is:

- An actor has its process to itself, so it can replace the node's release. It does so each time it starts, from one
  file on Ray's head (release.py). A runtime environment could not, because it is fixed when the actor is created.
- A task shares its worker with the user's tasks, whose modules it must not replace. So Ray has to give it another
  worker, and only a runtime environment does that (packages.py). It is also the only way to run pip.

job_environment.py keeps the runtime environment of the caller's job out of both.
"""
