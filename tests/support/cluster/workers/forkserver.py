"""A fork server that makes Ray's workers start faster in tests.

The tests start hundreds of workers, and importing Ray and raft-actors costs each more than a second of CPU. This server
imports them once. In each new worker, `sitecustomize.py` asks the server for a fork that runs the worker's command, and
waits until the fork exits.

`import ray` starts no thread and opens no connection, so forking is safe. Forks differ from new processes in two ways:
- They would all generate the same random ids if the server had used Ray's generator.
  tests/integration/cluster/test_workers.py checks that they do not.
- They share a hash seed, and so the order of sets. The tests therefore use two servers.
"""

from __future__ import annotations

import gc
import importlib
import marshal
import os
import runpy
import select
import signal
import socket
import sys

LARGEST_BYTES = 1 << 17
"""The largest request: a command line and its environment."""
LOADED = (
    "ray._private.workers.default_worker",
    "raft_actors.faults.injector",
    "raft_actors.cluster.keeper.actor",
    "raft_actors.archive.member.actor",
    "raft_actors.kv.server.actor",
    "raft_actors.kv.lifecycle",
    "raft_actors.kv.recipes.transaction",
    "raft_actors.addons.durable_actors.decorator",
    "raft_actors.addons.durable_actors.entities.caller.ray_route",
    # A worker imports these while it starts or exits.
    "concurrent.futures.thread",
    "pkgutil",
    "ray._common.usage.usage_lib",
    "ray._private.arrow_serialization",
    "ray.dag.compiled_dag_node",
)


def serve(address: str) -> list[str]:
    """Forks for each request, until stdin closes. Returns only in a fork, with the command to run."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leave no zombies
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listening:
        listening.bind(address)
        listening.listen(64)
        while True:
            if 0 in select.select([0, listening], [], [])[0]:
                sys.exit()
            asked, _ = listening.accept()
            request, streams, _, _ = socket.recv_fds(asked, LARGEST_BYTES, 3)
            if request:
                command, directory, environment = marshal.loads(request)
                load(environment)
                if os.fork() == 0:
                    break
            for stream in (*streams, asked.detach()):
                os.close(stream)
    # The socket stays open until this fork exits. Ray's setup_worker.py goes on as the worker's command, by `exec`.
    os.set_inheritable(asked.detach(), command[0].endswith("/setup_worker.py"))
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    return command


def load(environment: dict[str, str]) -> None:
    """Imports the modules that all forks need, with the environment of the first request."""
    if "ray" in sys.modules:
        return
    os.environ.update(environment)
    gc.disable()  # imports leave hardly any garbage
    import ray.actor  # only now: Ray reads its environment when it is imported

    class UrandomClassID:
        """Generates the ids of actor classes without using Ray's random generator, which the forks would inherit."""

        @staticmethod
        def from_random() -> ray.ActorClassID:
            return ray.ActorClassID(os.urandom(ray.ActorClassID.size()))

    ray.actor.ActorClassID = UrandomClassID
    for name in LOADED:
        importlib.import_module(name)
    ray.actor.ActorClassID = ray.ActorClassID
    gc.freeze()
    gc.enable()


if __name__ == "__main__":
    if "--preload" in sys.argv:
        load({})
    sys.argv = serve(sys.argv[1])
    sys.path[0] = os.path.dirname(sys.argv[0])
    runpy.run_path(sys.argv[0], run_name="__main__")
