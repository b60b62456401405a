"""A persister on SQLite, and a group that restarts from it: python persister.py

`raft_actors.storage.Storage` has the rules. Choose a lasting format for your own: a later release may not load this
example's pickles of the library's objects.
"""

import os
import pickle
import sqlite3
import threading
from contextlib import contextmanager

import ray

import raft_actors
from raft_actors import EntryId, storage


class SqlitePersister:
    def __init__(self, path, **options):
        os.makedirs(path, exist_ok=True)
        self.mutex = threading.Lock()  # snapshots have threads of their own
        self.db = sqlite3.connect(f"{path}/raft.db", check_same_thread=False)
        with self.transaction():
            self.db.executescript("""
                PRAGMA journal_mode = WAL;
                PRAGMA synchronous = FULL;
                PRAGMA fullfsync = ON;
                CREATE TABLE IF NOT EXISTS state (key TEXT PRIMARY KEY, value);
                CREATE TABLE IF NOT EXISTS log (key INTEGER PRIMARY KEY, value);
                CREATE TABLE IF NOT EXISTS snapshots (key INTEGER PRIMARY KEY, value);
            """)
            self.log_bytes = self.size_of("true")
            self.recovered = self.recover()

    def recover(self):
        directory_id, starts = self.get("state", "identity") or (os.urandom(16), 0)
        self.put("state", "identity", (directory_id, starts + 1))
        [newest] = self.db.execute("SELECT max(key) FROM snapshots").fetchone()
        meta, _ = self.get("snapshots", newest) or (None, None)
        rows = self.db.execute("SELECT value FROM log ORDER BY key")
        entries = tuple(pickle.loads(value) for [value] in rows)
        base = self.get("state", "base") or EntryId(0, 0)
        # A crash may have come between a leader's snapshot and its Reset.
        if meta and meta.last not in [base, *(entry.id for entry in entries)]:
            self.store(storage.Reset(base=meta.last))
            base, entries = meta.last, ()
        no_vote = storage.HardState(term=0, voted_for=None)
        return storage.Recovered(
            incarnation=storage.Incarnation(directory_id=directory_id, start_count=starts + 1),
            genesis=self.get("state", "genesis"),
            hard_state=self.get("state", "vote") or no_vote,
            base=base,
            entries=entries,
            snapshot=meta,
            torn_bytes=0,
            damaged_snapshots=(),
        )

    def write_genesis(self, genesis):
        with self.transaction():
            self.put("state", "genesis", genesis)

    def write(self, records):
        with self.transaction():
            for record in records:
                self.store(record)

    def store(self, record):
        match record:
            case storage.HardState():
                self.put("state", "vote", record)
            case storage.Append():
                for entry in record.entries:
                    self.log_bytes += self.put("log", entry.index, entry)
            case storage.Truncate():
                self.delete_entries(f"key >= {record.from_index}")
            case storage.Reset():
                self.delete_entries("true")
                self.put("state", "base", record.base)

    def begin_snapshot(self, meta):
        return Snapshot(self, meta, [])

    def open_snapshot(self, index):
        with self.transaction():
            if found := self.get("snapshots", index):
                return Snapshot(self, *found)
        raise storage.SnapshotGone(f"snapshot {index} has been replaced")

    def compact(self, to):
        with self.transaction():
            if last := self.get("log", to):
                self.put("state", "base", last.id)
                self.delete_entries(f"key <= {to}")
            self.db.execute("DELETE FROM snapshots WHERE key < ?", [to])

    def mark_synced(self):
        pass  # SQLite handles torn writes itself

    def measure(self):
        return None  # the disk's free space is not reported

    def close(self):
        with self.mutex:
            self.db.close()

    @contextmanager
    def transaction(self):
        try:
            with self.mutex, self.db:
                yield
        except sqlite3.Error as failure:  # not an OSError, so it would stop the member
            raise storage.StorageFailed(str(failure)) from failure

    def get(self, table, key):
        row = self.db.execute(f"SELECT value FROM {table} WHERE key = ?", [key]).fetchone()
        return row and pickle.loads(row[0])

    def put(self, table, key, value):
        data = pickle.dumps(value)
        self.db.execute(f"REPLACE INTO {table} VALUES (?, ?)", [key, data])
        return len(data)

    def size_of(self, where):
        [size] = self.db.execute(f"SELECT sum(length(value)) FROM log WHERE {where}").fetchone()
        return size or 0

    def delete_entries(self, where):
        self.log_bytes -= self.size_of(where)
        self.db.execute(f"DELETE FROM log WHERE {where}")


class Snapshot:
    """Both a SnapshotSink and a SnapshotSource, for a state that fits in memory."""

    def __init__(self, persister, meta, parts):
        self.persister, self.meta, self.parts = persister, meta, parts

    def write(self, chunk):
        self.parts.append(bytes(chunk))

    def commit(self):
        with self.persister.transaction():
            self.persister.put("snapshots", self.meta.last.index, (self.meta, self.parts))

    def chunks(self):
        return iter(self.parts)

    def abandon(self):
        pass

    def close(self):
        pass


class Total:
    value = 0

    def apply(self, index, command):
        self.value += int(command)
        return b""

    def query(self, request):
        return b"%d" % self.value

    def snapshot(self):
        yield b"%d" % self.value

    def restore(self, chunks):
        self.value = int(b"".join(chunks))


if __name__ == "__main__":
    ray.init()
    group = raft_actors.start("bank", Total, members=1, storage=SqlitePersister)
    group.submit(b"7")
    group.shutdown()

    group = raft_actors.start("bank", Total, storage=SqlitePersister)
    print(group.began, group.query(b""))
    group.shutdown(delete_data=True)
