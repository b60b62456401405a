"""The manual's complete programs for Ray Data and Serve survive the death of an actor, and of their driver.

The other three programs are in tests/integration/cluster/test_programs.py.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("ray.serve")

from ray import serve

from raft_actors import kv
from tests.integration.libraries.guests import PROGRAM_S
from tests.support.cluster.bare_nodes import free_port
from tests.support.cluster.programs import Program, empty_store, joining_environment, kill_actors
from tests.support.cluster.world import eventually

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.usefixtures("whole_ray"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning:ray"),
]

REMINDER = {"bot": "Still there?"}
SESSIONS = kv.types.Entities("chat", "sessions")


def test_the_pipeline_loses_no_row_of_a_file_that_it_processes_twice(tmp_path: Path) -> None:
    program, target = Program("deduplicate.py", tmp_path), tmp_path / "unique"
    first, after_kill, second = program.outputs

    def rows() -> list[str]:
        return sorted(row for path in target.rglob("*.csv") for row in path.read_text().splitlines()[1:])

    with empty_store("dedup"):
        assert program.run() == first
        uninterrupted = rows()
        assert program.run() == second
        shutil.rmtree(target)

    with empty_store("dedup"):
        with program.killed_afterwards() as driver:
            assert driver.read(2) == first[:2]
            kill_actors("Index")
            assert driver.read(1) == first[2:3]
            eventually(lambda: len(rows()) == 50)  # 2.csv is written, and is not marked as finished
        for name in ("0.csv", "1.csv"):
            (tmp_path / "rows" / name).write_text("id,text\n1,read again\n")
        assert program.run() == after_kill
        assert rows() == uninterrupted


class Chat:
    """The chat program, and its HTTP client."""

    def __init__(self, folder: Path, port: int) -> None:
        self.program, self._port = Program("chat.py", folder), port

    @contextlib.contextmanager
    def killed_afterwards(self, *, sessions: int, **settings: str) -> Iterator[None]:
        """Also deletes the replicas afterwards, as the end of a script's own Ray cluster would."""
        with self.program.killed_afterwards(joining_environment() | settings) as driver:
            assert driver.read(1) == [f"serving; stored sessions: {sessions}"]
            yield
        serve.delete("default")

    def send(self, method: str, path: str) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=PROGRAM_S)
        connection.request(method, path)
        return connection

    def ask(self, method: str, path: str) -> Any:
        """Returns the answer's JSON, or the status of an error."""
        with contextlib.closing(self.send(method, path)) as connection:
            response = connection.getresponse()
            return json.load(response) if response.status == 200 else response.status

    def curl(self, block: int) -> list[str]:
        """Runs a block of commands of the page."""
        commands = self.program.commands[block].replace(":8000", f":{self._port}").splitlines()
        return [subprocess.check_output(f"{line} -s --noproxy '*'", shell=True, text=True) for line in commands]


@pytest.fixture
def chat(tmp_path: Path) -> Iterator[Chat]:
    """The program attaches to this Serve, because its own would need port 8000 to be free."""
    serve.start(http_options={"port": (port := free_port())})
    with empty_store("chat"):
        try:
            yield Chat(tmp_path, port)
        finally:
            serve.shutdown()
            SESSIONS.stop()


def test_the_chat_applies_each_request_once_reminds_and_expires(chat: Chat) -> None:
    def say(user: str, number: int) -> Any:
        return chat.ask("POST", f"/{user}/request-{number}?text=t{number}")

    def turns_of(user: str) -> list[Any]:
        return [turn for turn in chat.ask("GET", f"/{user}") if turn != REMINDER]

    with chat.killed_afterwards(sessions=0, REMIND_S="10"), contextlib.ExitStack() as open_requests:
        answers = [say("calm", number) for number in range(4)]
        uninterrupted = turns_of("calm")
        assert uninterrupted == [{"user": f"t{number}", "bot": f"T{number}"} for number in range(4)]

        assert say("bob", 0) == answers[0]
        kill_actors("SessionHost")
        assert say("bob", 1) == answers[1]

        for number in range(8):  # the model takes 1,000 s for each
            open_requests.callback(chat.send("POST", f"/slow/request-{number}?text={'x' * 5000}").close)
        eventually(lambda: turns_of("slow") == [{"user": "x" * 5000}] * 8)
        eventually(lambda: say("calm", 0) == 429)

        assert chat.curl(0) == chat.program.outputs[0]
        SESSIONS.stop()  # so that only the store has Ann's timer

    with chat.killed_afterwards(sessions=4):
        assert [say("bob", number) for number in range(2)] == [each | {"repeated": True} for each in answers[:2]]
        assert [say("bob", number) for number in range(2, 4)] == answers[2:]
        assert turns_of("bob") == uninterrupted
        eventually(lambda: REMINDER in chat.ask("GET", "/ann"))
        assert chat.curl(1) == chat.program.outputs[1]

    with chat.killed_afterwards(sessions=4, EXPIRE_S="1"):
        eventually(lambda: not SESSIONS.ids())
        assert turns_of("bob") == []
