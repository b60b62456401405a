"""Ray's workers in tests, five hundred in `make test-all`, are forks of a process that has loaded everything.

To load Ray and our own modules takes a second of a processor and more, and was most of what those tests did.
`sitecustomize.py` runs first in whatever Ray starts; there a worker asks for a fork that does its work, and waits until
that has ended.

`import ray` starts no thread and opens no connection, so a fork of who has only loaded it is as good as a new process.
In two things it is not as new: all forks would draw the same random numbers if anybody here had drawn one before, which
`tests/integration/cluster/test_workers.py` rules out, and they order sets alike, for which there are two servers.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import sys

LARGEST_BYTES = 1 << 17
"""Of a command and its environment."""
LOADED = (
    "ray._private.workers.default_worker",
    "raft_actors.faults.injector",
    "raft_actors.cluster.keeper.actor",
    "raft_actors.peer.actor",
    "raft_actors.kv.server.actor",
)


def run_in_fork(address: str) -> None:
    """Have the command that this process was started with run by a fork, and end with it. Returns if nobody listens."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as asked:
        try:
            asked.connect(address)
        except OSError:
            return
        request = json.dumps([sys.argv, os.getcwd(), dict(os.environ)])
        socket.send_fds(asked, [request.encode()], [0, 1, 2])
        asked.recv(1)  # nothing, once the last who has the other end is gone: the fork
    os._exit(0)


def serve(address: str) -> list[str]:
    """Fork for each who asks, until standard input ends. Returns in the forks only: the command to run."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # who has ended is gone at once
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listening:
        listening.bind(address)
        listening.listen(64)
        while True:
            if 0 in select.select([0, listening], [], [])[0]:
                sys.exit()
            asked, _ = listening.accept()
            request, streams, _, _ = socket.recv_fds(asked, LARGEST_BYTES, 3)
            if request:
                command, directory, environment = json.loads(request)
                load(environment)
                if os.fork() == 0:
                    break
            for stream in (*streams, asked.detach()):
                os.close(stream)
    asked.detach()  # open as long as this process is there
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    return command


def load(environment: dict[str, str]) -> None:
    """What all forks need. Ray looks once at its settings, so it has to see those of the first who asks."""
    if "ray" in sys.modules:
        return
    os.environ.update(environment)
    import ray.actor  # only now: Ray reads its environment when it is imported

    class UrandomClassID:
        """Each class that becomes an actor's gets a random identity."""

        @staticmethod
        def from_random() -> ray.ActorClassID:
            return ray.ActorClassID(os.urandom(ray.ActorClassID.size()))

    ray.actor.ActorClassID = UrandomClassID
    for name in LOADED:
        importlib.import_module(name)
    ray.actor.ActorClassID = ray.ActorClassID
    gc.freeze()


if __name__ == "__main__":
    sys.argv = serve(sys.argv[1])
    sys.path[0] = os.path.dirname(sys.argv[0])
    runpy.run_path(sys.argv[0], run_name="__main__")
