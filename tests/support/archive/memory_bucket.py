"""An in-memory bucket for tests of the archive.

Its coroutines never suspend. A test controls its clock, and injects faults with the hooks `before` and `after`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from raft_actors.archive.bucket import Listed
from raft_actors.errors import BucketError

Hook = Callable[[str, str], None]
"""Gets the kind of a call and its name or folder."""


class MemoryBucket:
    uri = "memory://archive"

    def __init__(self, clock: Callable[[], float] = lambda: 0.0) -> None:
        self.clock = clock
        self.objects: dict[str, bytes] = {}
        self.modified_s: dict[str, float] = {}
        self.calls: list[tuple[str, str]] = []
        self.before: Hook | None = None
        """Runs before a call takes effect. It may raise `BucketError`."""
        self.after: Hook | None = None
        """Runs before a call returns. If it raises `BucketError`, the answer is lost."""
        self.hidden: set[str] = set()
        """Names that the next listing of the data misses."""

    async def create(self, name: str, data: bytes) -> bool:
        with self._call("create", name):
            is_absent = name not in self.objects
            if is_absent:
                self.objects[name], self.modified_s[name] = data, self.clock()
        return is_absent

    async def put(self, name: str, data: bytes) -> None:
        with self._call("put", name):
            self.objects[name], self.modified_s[name] = data, self.clock()

    async def get(self, name: str) -> bytes | None:
        with self._call("get", name):
            return self.objects.get(name)

    async def get_many(self, names: Sequence[str]) -> Sequence[bytes | None]:
        with self._call("get_many", names[0]):
            return [self.objects.get(name) for name in names]

    async def list(self, folder: str = "", start_after: str = "") -> Sequence[Listed]:
        with self._call("list", folder):
            names = {name for name in self.objects if name.startswith(folder and f"{folder}/") and name > start_after}
            if folder == "lives":
                names, self.hidden = names - self.hidden, set()
            return [Listed(name, len(self.objects[name]), self.modified_s.get(name, 0.0)) for name in sorted(names)]

    async def delete(self, names: Sequence[str]) -> None:
        with self._call("delete", names[0] if names else ""):
            for name in names:
                self.objects.pop(name, None)

    @contextmanager
    def _call(self, kind: str, name: str) -> Iterator[None]:
        self.calls.append((kind, name))
        if self.before is not None:
            self.before(kind, name)
        yield
        if self.after is not None:
            self.after(kind, name)


def failing(kind: str = "", part: str = "") -> Hook:
    """Returns a hook that fails the calls of this kind whose name has this part; by default all."""

    def hook(called: str, name: str) -> None:
        if kind in ("", called) and part in name:
            raise BucketError(f"memory://archive: {called} of {name} is forbidden")

    return hook
