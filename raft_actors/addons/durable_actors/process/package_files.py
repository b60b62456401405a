"""Lets a process that has only Ray load a durable class.

Ray unpickles an actor's class in the actor's process, and in every process that gets a handle. A durable class refers
to raft-actors. So the creator stores the package's files on Ray's head, and the first step of the class's pickle
installs them where they are missing (cluster/shipping/release.py).

So nodes need only Ray. Code that creates the actor or imports `kv` needs the package.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any


class _CallOnLoad:
    """Is unpickled as the result of `function(*args)`."""

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        self.__name__ = function.__name__  # Ray asks for the name of what it exports
        self._call = function, args

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


def with_installer(cls: type) -> object:
    """Returns an object that is unpickled as `cls`, after any missing package has been installed."""
    from raft_actors.cluster.shipping import release  # noqa: PLC0415 - only a creator needs it, and it slows every start

    install = _CallOnLoad(release.installer(release.upload()))
    # Unpickling evaluates `(install(), cls)[1]`, so the installer runs before the class is unpickled.
    return _CallOnLoad(operator.getitem, (install, cls), 1)
