"""State machines for the tests of `assert_deterministic`: a correct one, and one for each kind of fault.

Those tests start over a hundred processes that import this module. Importing pytest too would double their time.
"""

from __future__ import annotations

import os
import pickle
import sqlite3
import uuid

DRAWN_AT_IMPORT = uuid.uuid4()


class Names:
    """Correct, although no two of its snapshots have the same bytes."""

    def __init__(self):
        self.names = set()

    def apply(self, index, command):
        self.names.add(command)
        return b"%d" % len(self.names)

    def query(self, request):
        return {b"": b" ".join(sorted(self.names))}[request]

    def snapshot(self):
        return iter([os.urandom(8), pickle.dumps(self.names)])

    def restore(self, chunks):
        self.names = pickle.loads(b"".join(chunks)[8:])


def drawn_at_import(_):
    return DRAWN_AT_IMPORT


class QueryAdds(Names):
    def query(self, request):
        self.names.add(request)
        return b""


class QueryCounts(Names):
    count = 0

    def query(self, request):
        self.count += 1
        return b"%d" % self.count


class SnapshotEmpties(Names):
    def snapshot(self):
        yield from super().snapshot()
        self.names.clear()


class CopiesLate(Names):
    def snapshot(self):
        yield bytes(8)
        yield pickle.dumps(self.names)


class KeepsAGlobal(Names):
    names = set()  # noqa: RUF012 - the planted fault

    def __init__(self):
        pass

    def restore(self, chunks):
        pass


class TrustsBoundaries(Names):
    def restore(self, chunks):
        self.names = pickle.loads(list(chunks)[1])


class ReturnsText(Names):
    def query(self, request):
        return "text"


class Exits(Names):
    def apply(self, index, command):
        os._exit(0)


class NeedsUniqueIndexes(Names):
    last_index = 0

    def apply(self, index, command):
        assert index > self.last_index
        self.last_index = index
        return super().apply(index, command)


class OnSqlite(Names):
    check_same_thread = True

    def __init__(self):
        super().__init__()
        self.db = sqlite3.connect(":memory:", check_same_thread=self.check_same_thread)

    def apply(self, index, command):
        self.db.execute("SELECT 1")
        return super().apply(index, command)
