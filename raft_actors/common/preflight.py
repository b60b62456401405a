"""Preflight checks that a node's operating system and Python build have the calls that members need.

A missing feature then fails the start with a clear error, instead of crashing a member later.

A build of Python has only the calls that its build machine had, a seccomp profile or a sandbox's kernel rejects others,
and a FIPS build lacks hashes. Without one of `_NEEDS`, a new store is rejected, and an existing member fails. A new
store is also rejected if the data's file system lacks `flock`, `fdatasync`, `fsync` of a directory, hard links or
`fstatvfs` (storage/inspection.py). The other calls have a fallback:

    without                       the result
    CLOCK_BOOTTIME                A lease's holder uses the monotonic clock, which stands still in a suspended machine;
                                  `fence=` still protects its writes. Members answer lease reads by the read index.
    O_TMPFILE, posix_fallocate    A member holds no reserve, so a program that fills its disk can end its process.
    prlimit                       The fault injector rejects `fail_disk`.
    sched_getaffinity             All cores are counted.
    malloc_trim                   Freed memory stays with the process.
    the boot id, the mounts       A warning may be missing.

Any build of Python works but the free-threaded one (`make test-platforms`).
"""

from __future__ import annotations

import hashlib
import secrets
import socket
from collections.abc import Callable, Mapping
from typing import Final

import psutil
import xxhash

from raft_actors.common.failures import describe
from raft_actors.common.system import bind, connect, is_writable, require_supported_system, same_user, socket_address
from raft_actors.errors import UnsupportedEnvironment


def require_calls() -> None:
    """Raises `UnsupportedEnvironment` unless everything that a member has no fallback for works in this process."""
    require_supported_system()
    for need, attempt in _NEEDS.items():
        try:
            attempt()
        except Exception as failure:  # a missing name, a rejected call and a disabled hash each raise their own kind
            raise UnsupportedEnvironment(
                f"members need {need}, which this Python, kernel or container lacks ({describe(failure)}): use another "
                "build of Python, or allow it in the container's security profile"
            ) from failure


def _connect_locally() -> None:
    """Does what a server does to reach its peer."""
    address = socket_address(secrets.token_hex(16))
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as caller:
        bind(listener, address)
        listener.listen()
        connect(caller, address)
        same_user(caller)
        is_writable(caller)


def _read_own_process() -> None:
    process = psutil.Process()
    process.cpu_times()
    process.memory_info()


_NEEDS: Final[Mapping[str, Callable[[], object]]] = {
    "Unix sockets, their peers' credentials and poll": _connect_locally,
    "the hash BLAKE2b": lambda: hashlib.blake2b(digest_size=16, person=b"raft-actors"),
    "the hash XXH3 of the package xxhash": lambda: xxhash.xxh3_128(b""),
    "their own CPU time and memory use, as in /proc": _read_own_process,
}
