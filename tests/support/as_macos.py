"""Makes Linux look like macOS to raft_actors, so that the branches for macOS run without a Mac.

With $RAFT_ACTORS_TEST_AS_MACOS set, pytest and Ray's workers call `imitate` before they import the product. Linux's
own names are then missing from `os`, `socket` and `time`, and the calls of macOS take their place.

The numbers and structures here are written from the headers of Apple's kernel (XNU), apart from those in
raft_actors/common/system.py. The imitation shows that our code fits what those sources say, not that a Mac behaves so.
"""

from __future__ import annotations

import _socket
import builtins
import ctypes
import errno
import fcntl
import os
import socket
import struct
import sys
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

VARIABLE = "RAFT_ACTORS_TEST_AS_MACOS"
IS_MACOS = sys.platform == "darwin" or VARIABLE in os.environ
"""Whether the product runs its branches for macOS in this test run."""

F_FULLFSYNC, SO_NOSIGPIPE, TCP_KEEPALIVE, TCP_RXT_CONNDROPTIME = 51, 0x1022, 0x10, 0x80
LOCAL_PEERCRED, LOCAL_PEERPID = (0, 1), (0, 2)
"""Levels and options."""
PATH_BYTES = 104
"""The size of `sun_path`."""

_fsync, _import = os.fsync, builtins.__import__
_without_sigpipe: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def imitate(replace: Callable[[Any, str, Any], None] = setattr) -> None:
    """Changes all Unix sockets, and what the product's modules import from now on."""
    replace(builtins, "__import__", _import_view)
    for method in (accept, bind, connect, connect_ex, getsockopt, setsockopt, send, sendall):
        replace(socket.socket, method.__name__, method)


# -- sockets ----------------------------------------------------------------------------------------------------------


def _checked(self: socket.socket, address: Any) -> Any:
    if self.family == socket.AF_UNIX:
        if address.startswith("\0"):
            raise OSError(errno.ENOENT, "macOS has no abstract socket names")
        if len(os.fsencode(address)) >= PATH_BYTES:
            raise OSError("AF_UNIX path too long")
    return address


def accept(self: socket.socket, real: Any = socket.socket.accept) -> tuple[socket.socket, Any]:
    connection, address = real(self)
    if self.family == socket.AF_UNIX:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)  # Linux doubles it, to macOS's 8 KiB
    return connection, address


def bind(self: socket.socket, address: Any) -> None:
    _socket.socket.bind(self, _checked(self, address))


def connect(self: socket.socket, address: Any) -> None:
    _socket.socket.connect(self, _checked(self, address))


def connect_ex(self: socket.socket, address: Any) -> int:
    return _socket.socket.connect_ex(self, _checked(self, address))


def getsockopt(self: socket.socket, level: int, option: int, *size: int) -> Any:
    if self.family != socket.AF_UNIX or (level, option) not in (LOCAL_PEERCRED, LOCAL_PEERPID):
        return _socket.socket.getsockopt(self, level, option, *size)
    pid, uid, gid = struct.unpack("3i", _socket.socket.getsockopt(self, socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    if (level, option) == LOCAL_PEERPID:
        return pid
    return struct.pack("IIh16I", 0, uid, 1, gid, *[0] * 15)[: size[0]]  # cr_version, cr_uid, cr_ngroups, cr_groups


def setsockopt(self: socket.socket, level: int, option: int, *value: Any) -> None:
    if (level, option) == (socket.SOL_SOCKET, SO_NOSIGPIPE):
        _without_sigpipe.add(self)
    elif (level, option) == (socket.IPPROTO_TCP, TCP_KEEPALIVE):
        _socket.socket.setsockopt(self, level, socket.TCP_KEEPIDLE, *value)
    elif (level, option) == (socket.IPPROTO_TCP, TCP_RXT_CONNDROPTIME):
        (seconds,) = value
        _socket.socket.setsockopt(self, level, socket.TCP_USER_TIMEOUT, 1000 * seconds)
    elif (level, option) != (socket.SOL_SOCKET, socket.SO_SNDLOWAT):  # Linux's own mark is high, and cannot be changed
        _socket.socket.setsockopt(self, level, option, *value)


def _linux_flags(self: socket.socket, flags: int) -> int:
    """XNU's `sosendcheck` waits for buffer space in spite of MSG_DONTWAIT."""
    return flags & ~socket.MSG_DONTWAIT | (socket.MSG_NOSIGNAL if self in _without_sigpipe else 0)


def send(self: socket.socket, data: bytes, flags: int = 0) -> int:
    return _socket.socket.send(self, data, _linux_flags(self, flags))


def sendall(self: socket.socket, data: bytes, flags: int = 0) -> None:
    _socket.socket.sendall(self, data, _linux_flags(self, flags))


# -- files and the C library ------------------------------------------------------------------------------------------


class Statfs(ctypes.Structure):
    """`__DARWIN_STRUCT_STATFS64` of sys/mount.h."""

    _fields_ = (
        *((name, ctypes.c_uint32) for name in ("f_bsize", "f_iosize")),
        *((name, ctypes.c_uint64) for name in ("f_blocks", "f_bfree", "f_bavail", "f_files", "f_ffree")),
        ("f_fsid", ctypes.c_int32 * 2),
        *((name, ctypes.c_uint32) for name in ("f_owner", "f_type", "f_flags", "f_fssubtype")),
        ("f_fstypename", ctypes.c_char * 16),
        ("f_mntonname", ctypes.c_char * 1024),
        ("f_mntfromname", ctypes.c_char * 1024),
        ("f_flags_ext", ctypes.c_uint32),
        ("f_reserved", ctypes.c_uint32 * 7),
    )


def _fstatfs(descriptor: int, answer: Any) -> int:
    is_in_memory = os.fstat(descriptor).st_dev == os.stat("/dev/shm").st_dev
    Statfs.from_buffer(answer).f_fstypename = b"tmpfs" if is_in_memory else b"apfs"
    return 0


def _sysctlbyname(name: bytes, answer: Any, size: Any, *_: object) -> int:
    boot = Path("/proc/sys/kernel/random/boot_id").read_bytes().strip().upper()
    if name != b"kern.bootsessionuuid" or size.contents.value <= len(boot):
        return -1
    answer.value = boot
    return 0


def _fcntl(descriptor: int, command: int, *arguments: Any) -> Any:
    return _fsync(descriptor) if command == F_FULLFSYNC else fcntl.fcntl(descriptor, command, *arguments)


def _listdir(path: Any = ".") -> list[str]:
    if str(path).startswith("/proc"):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
    return os.listdir(path)


_INTEL_LIBC = SimpleNamespace(
    **{"fstatfs$INODE64": _fstatfs}, fstatfs=lambda *_: -1, sysctlbyname=_sysctlbyname
)  # the plain `fstatfs` would fill an older structure


# -- modules ----------------------------------------------------------------------------------------------------------


class View(ModuleType):
    """A module of the standard library, without the `hidden` names and with the `changed` ones."""

    def __init__(self, module: ModuleType, hidden: str = "", **changed: object) -> None:
        super().__init__(module.__name__)
        vars(self).update(changed, _module=module, _hidden=hidden.split())

    def __getattr__(self, name: str) -> object:
        if name in self._hidden:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r} on macOS")
        return getattr(self._module, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return _import_view, (self.__name__, {"__name__": "raft_actors"})


_VIEWS = {
    view.__name__: view
    for view in (
        View(sys, platform="darwin"),
        View(os, "fdatasync O_TMPFILE posix_fallocate pidfd_open sched_getaffinity", listdir=_listdir),
        View(socket, "SO_PEERCRED TCP_KEEPIDLE TCP_USER_TIMEOUT MSG_NOSIGNAL", TCP_KEEPALIVE=TCP_KEEPALIVE),
        View(time, "CLOCK_BOOTTIME"),
        View(fcntl, F_FULLFSYNC=F_FULLFSYNC, fcntl=_fcntl),
        View(ctypes, CDLL=lambda *_, **__: _INTEL_LIBC),
    )
}


def _import_view(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
    if name in _VIEWS and not level and str((globals or {}).get("__name__")).startswith("raft_actors"):
        return _VIEWS[name]
    return _import(name, globals, locals, fromlist, level)
