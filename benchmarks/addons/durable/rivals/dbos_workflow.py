"""A counter in PostgreSQL, which a DBOS workflow with one SQL step increases. PostgreSQL syncs every commit.

DBOS is a library, so the workflow runs in the caller's process. A read is a bare `SELECT`, without a workflow.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import psycopg
from dbos import DBOS, SQLAlchemyDatasource
from sqlalchemy import text

from benchmarks.addons.durable.actors import repeat
from benchmarks.addons.durable.table import SENT_AT_ONCE, DurableShape
from benchmarks.rivals.interface import program_version, servers, until_up
from benchmarks.shapes.turns import REPOSITORY

POSTGRES: Final = REPOSITORY / "build" / "rivals" / "postgres" / "bin"
"""Where benchmarks/Makefile installs PostgreSQL's programs."""
AS_NOBODY: Final = (
    *("setpriv", "--reuid=nobody", "--securebits=+no_setuid_fixup"),
    *("--inh-caps=+dac_override", "--ambient-caps=+dac_override"),
)
"""PostgreSQL rejects root. This changes the user, but keeps root's access to files, such as a private checkout."""
CONNECTIONS: Final = 20
"""As many as DBOS has for its own tables, and more than the shapes have callers."""


class DbosCounter:
    """The workflow and its callers. `reader` is a connection in autocommit mode."""

    def __init__(self, database: SQLAlchemyDatasource, reader: psycopg.Connection[Any]) -> None:
        # At the default level, SERIALIZABLE, concurrent updates of one row would fail, pause and run again.
        @database.transaction(isolation_level="READ COMMITTED")
        def add() -> int:
            return database.sql_session().scalar(text("UPDATE counter SET count = count + 1 RETURNING count"))

        @DBOS.workflow()
        def call() -> int:
            return add()

        self._call = call
        self._reader = reader

    def get(self) -> int:
        return int(self._reader.execute("SELECT count FROM counter").fetchall()[0][0])

    def run(self, shape: DurableShape, seconds: float) -> int:
        if isinstance(shape.work, int):
            return repeat(self._call if shape.method == "call" else self.get, shape.work, seconds)
        return SENT_AT_ONCE * repeat(self._burst, 1, seconds)

    def _burst(self) -> None:
        for workflow in [DBOS.start_workflow(self._call) for _ in range(SENT_AT_ONCE)]:
            workflow.get_result()


@contextmanager
def started(directory: Path) -> Iterator[tuple[DbosCounter, str]]:
    """Starts PostgreSQL with its data in `directory`, and DBOS in this process."""
    with _postgres(directory) as url, until_up(lambda: psycopg.connect(url, autocommit=True), directory) as reader:
        reader.execute("CREATE TABLE counter AS SELECT 0 AS count")
        DBOS(config={"name": "counter", "system_database_url": url, "log_level": "WARNING"})
        database = SQLAlchemyDatasource.create(url, engine_kwargs={"pool_size": CONNECTIONS})
        try:
            counter = DbosCounter(database, reader)
            DBOS.launch()
            yield counter, f"DBOS {version('dbos')}, PostgreSQL {program_version(str(POSTGRES / 'postgres'))}"
        finally:  # PostgreSQL ends only once its connections are closed
            DBOS.destroy()
            database.engine.dispose()


@contextmanager
def _postgres(directory: Path) -> Iterator[str]:
    """Yields the server's URL. The server asks for no password, so it listens only on a socket in a private folder."""
    prefix, data = AS_NOBODY if os.geteuid() == 0 else (), str(directory / "data")
    directory.chmod(0o700)
    create = (*prefix, POSTGRES / "initdb", "--no-locale", "--encoding=UTF8", "--auth=trust", "--username=bench", data)
    subprocess.run(create, check=True, stdout=subprocess.DEVNULL)
    command = (*prefix, str(POSTGRES / "postgres"), "-D", data, "-h", "", "-k", str(directory))
    with servers([command], directory / "log"):
        yield f"postgresql://bench@/postgres?host={directory}"
