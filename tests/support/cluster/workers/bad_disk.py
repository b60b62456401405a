"""Makes the writes below a node's data root hang or fail, for as long as the file `<data root>.fault` says so."""

import errno
import os
import time
from contextlib import suppress
from pathlib import Path


def _fault_of(descriptor):
    root = os.environ.get("RAFT_ACTORS_HOME")
    with suppress(OSError):
        if root and os.readlink(f"/proc/self/fd/{descriptor}").startswith(root):
            return Path(f"{root}.fault").read_text()
    return None


def _wrap(name):
    real = getattr(os, name)

    def call(descriptor, *arguments):
        while (fault := _fault_of(descriptor)) == "stuck":
            time.sleep(0.2)
        if fault == "failing":
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real(descriptor, *arguments)

    setattr(os, name, call)


def install():
    for name in ("pwrite", "fsync", "fdatasync"):
        _wrap(name)
