"""The manual's complete programs for Ray Data and Serve survive the death of an actor, and of their driver.

The other three programs are in tests/integration/cluster/test_programs.py.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import shutil
import subprocess
import threading
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

pytest.importorskip("ray.serve")

import ray
from ray import serve

from raft_actors import kv
from tests.integration.addons.libraries.model_server import PREAMBLE, USAGE, ModelServer, model_server
from tests.integration.libraries.guests import PROGRAM_S
from tests.support.cluster.bare_nodes import free_port
from tests.support.cluster.programs import Program, empty_store, joining_environment, kill_actors
from tests.support.cluster.world import eventually
from tests.support.repository.blocks import CHAT_MODULE

pytestmark = [
    pytest.mark.libraries,
    pytest.mark.cluster,
    pytest.mark.usefixtures("whole_ray"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning:ray"),
]

ACCOUNTS = kv.types.Entities("chat", "accounts")
SESSIONS = kv.types.Entities("chat", "sessions")
TRY_LATER = {"error": "Please try again later."}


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
        # In a NumPy batch, the empty cell would round the other number.
        (tmp_path / "rows" / "4.csv").write_text(f"id,text,account\n1,new,{2**53 + 1}\n2,newer,\n")
        for path in target.glob("[0-3]"):  # the program's last line reads files of one schema
            shutil.rmtree(path)
        program.run()
        assert rows() == [f'1,"new",{2**53 + 1}', '2,"newer",']


class Chat:
    """A copy of the chat program, and its HTTP client."""

    def __init__(self, folder: Path, port: int) -> None:
        self.program, self._port = Program("chat.py", folder), port
        self.program.path = Path(shutil.copy(self.program.path, folder))
        shutil.copy(CHAT_MODULE, folder)
        self.responses: list[list[dict[str, str]]] = []
        """The lines of each response of a turn, complete or not."""

    @contextlib.contextmanager
    def killed_afterwards(self, model: ModelServer | None = None) -> Iterator[None]:
        environment = joining_environment()
        if model is not None:  # the job's environment stands for that of the nodes
            url = f"http://127.0.0.1:{model.server_port}"
            job = {"runtime_env": {"env_vars": {"OPENAI_BASE_URL": url, "OPENAI_API_KEY": "none", "no_proxy": "*"}}}
            environment |= {"MODEL": "openai-chat:test", "RAY_JOB_CONFIG_JSON_ENV_VAR": json.dumps(job)}
        with self.program.killed_afterwards(environment) as driver:
            assert driver.read(1) == ["serving"]
            yield

    def post(self, path: str) -> Generator[dict[str, Any]]:
        """Yields the lines that arrive. An error ends them."""
        with (
            contextlib.closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=PROGRAM_S)) as connection,
            contextlib.suppress(ConnectionError, http.client.HTTPException),
        ):
            connection.request("POST", path)
            with connection.getresponse() as response:
                yield from (json.loads(line) for line in response if response.status == 200 and b"{" in line)

    @contextlib.contextmanager
    def request(self, user: str, text: str) -> Iterator[http.client.HTTPResponse]:
        """Yields the response of a turn. Its `read` raises if the connection breaks."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self._port, timeout=PROGRAM_S)) as connection:
            connection.request("POST", f"/chat/{user}/{quote(text)}?text={quote(text)}")
            with connection.getresponse() as response:
                yield response

    def stream(self, user: str, text: str) -> Generator[dict[str, str]]:
        """The text serves as the request's id too."""
        self.responses.append(lines := [])
        for line in self.post(f"/chat/{user}/{quote(text)}?text={quote(text)}"):
            lines.append(line)
            yield line

    def say(self, user: str, text: str) -> str:
        """Repeats the request until the answer arrives, as the page advises."""
        return eventually(lambda: [line["answer"] for line in self.stream(user, text) if "answer" in line])[0]

    def decide(self, user: str, number: int, approve: bool) -> None:
        eventually(lambda: list(self.post(f"/staff/refunds/{user}/{number}?approve={approve}")))

    def curl(self, block: int, options: str = "", refund: str = "ann/0") -> list[str]:
        """Runs a block of commands of the page."""
        commands = self.program.commands[block].replace(":8000", f":{self._port}").replace("ann/0", refund)
        lines = [f"{line} -s --noproxy '*' {options}" for line in commands.splitlines()]
        outputs = [subprocess.check_output(line, shell=True, text=True) for line in lines]
        return [line.rstrip() for output in outputs for line in output.splitlines()]


@pytest.fixture
def chat(tmp_path: Path) -> Iterator[Chat]:
    """The program attaches to this Serve, because its own would need port 8000 to be free."""
    with empty_store("chat"):
        try:
            serve.start(http_options={"port": (port := free_port())})
            yield Chat(tmp_path, port)
        finally:
            serve.shutdown()
            SESSIONS.stop()
            ACCOUNTS.stop()


def test_the_chat_answers_as_its_page_shows(chat: Chat) -> None:
    first, repeated, decided, report = chat.program.outputs
    with chat.killed_afterwards():
        assert chat.curl(0) == first
        assert chat.curl(2)[-1].split()[-1] == "NaN"  # no account exists yet
    serve.delete("default")  # as the end of the script's own Ray cluster would
    SESSIONS.stop()
    with chat.killed_afterwards():
        assert chat.curl(0) == repeated
        assert chat.curl(1) == chat.curl(1) == decided
        ACCOUNTS.wait_until_delivered(timeout_s=PROGRAM_S)
        assert chat.curl(2) == report
        assert chat.curl(1, "--write-out '%{http_code}'", refund="ann/1") == ["404"]
        SESSIONS.delete("ann")  # as its expiry would
        assert chat.curl(2)[-1].split() == ["ann", "NaN", "NaN", "20"]


def test_a_full_store_refuses_a_new_turn_before_the_model_runs_and_ends_an_open_turn_with_an_error(chat: Chat) -> None:
    def ask(user: str, text: str) -> tuple[int, dict[str, str]]:
        """Returns the status and the last line."""
        with chat.request(user, text) as response:
            return response.status, json.loads(response.read().splitlines()[-1])

    def fill_to(share: float) -> None:
        store.set_quota(int(store.quota().state_bytes / share))

    with model_server() as model, chat.killed_afterwards(model), kv.connect("chat") as store:
        store.put("other data", bytes(1_000_000))
        fill_to(0.98)
        answer = chat.say("ann", "refund 20")

        fill_to(0.992)
        assert ask("ann", "hi") == ask("new", "hi") == (503, TRY_LATER)
        assert ask("ann", "refund 20") == (200, {"answer": answer})
        assert (len(model.runs), list(SESSIONS)) == (1, ["ann"])
        chat.decide("ann", 0, approve=True)

        fill_to(0.5)
        with chat.request("ann", "hi slowly") as response:
            assert "token" in json.loads(response.readline())
            fill_to(1.01)
            model.may_finish.set()
            assert json.loads(response.read().splitlines()[-1]) == TRY_LATER
        with pytest.raises(kv.StoreFull):  # what the handler has seen
            ray.get(list(SESSIONS["ann"].say.remote("direct", "hi")))

        fill_to(0.5)
        assert model.runs[chat.say("ann", "hi slowly")].texts == ["refund 20", "hi slowly"]


def test_110_open_turns_of_one_user_do_not_delay_another_user(chat: Chat) -> None:
    with model_server() as model, chat.killed_afterwards(model):
        with contextlib.ExitStack() as connections:  # the model finishes none of these turns
            turns = [connections.enter_context(chat.request("eve", f"{number} slowly")) for number in range(110)]
            assert [turn.status for turn in turns] == [200] * 5 + [429] * 105
            assert model.runs[chat.say("ann", "hi")].texts == ["hi"]
        model.may_finish.set()
        chat.say("eve", "hi")  # her hang-ups have not used up her turns
        with chat.request("a" * 201, "hi") as response:
            assert response.status == 400


class Customers:
    """Each customer asks for the refunds 1, 2, 3 and so on. The odd ones are approved. Every request is sent twice."""

    def __init__(self, chat: Chat) -> None:
        self._chat, self._must_stop = chat, threading.Event()
        self.answers: dict[str, list[str]] = {f"customer-{number}": [] for number in range(4)}

    @contextlib.contextmanager
    def asking(self) -> Iterator[None]:
        with ThreadPoolExecutor(len(self.answers)) as pool:
            self._loops = [pool.submit(self._ask, user) for user in self.answers]
            try:
                yield
            finally:
                self._must_stop.set()
        for loop in self._loops:
            loop.result()

    def _ask(self, user: str) -> None:
        while not self._must_stop.wait(0.2):
            amount = len(self.answers[user]) + 1
            answer = self._chat.say(user, f"refund {amount}")
            assert self._chat.say(user, f"refund {amount}") == answer
            for _ in range(2):
                self._chat.decide(user, amount - 1, approve=amount % 2 == 1)
            self.answers[user].append(answer)

    def wait_for_new_turns(self) -> None:
        """Waits until each customer has begun and finished another turn, or one has failed."""
        goals = {user: len(answers) + 2 for user, answers in self.answers.items()}
        eventually(
            lambda: any(loop.done() for loop in self._loops) or all(len(self.answers[x]) >= goals[x] for x in goals)
        )


def test_the_chat_splices_no_answer_and_credits_each_refund_once_through_kills_and_a_deployment(chat: Chat) -> None:
    def begin(user: str) -> Generator[dict[str, str]]:
        """Returns a stream whose tool has run, and whose answer has begun."""
        model.may_finish.clear()
        stream = chat.stream(user, "refund 50 slowly")
        assert next(stream) == {"token": PREAMBLE}
        assert "token" in next(stream)
        return stream

    def greet(user: str) -> int:
        """Returns the port of the connection to the model."""
        return model.runs[chat.say(user, f"hi {len(model.runs)}")].client_port

    def finish_once_deployed(stream: Iterator[dict[str, str]]) -> list[dict[str, str]]:
        eventually(lambda: any("Be kind." in run.instructions for run in list(model.runs.values())))
        model.may_finish.set()
        return list(stream)

    customers = Customers(chat)
    with model_server() as model, contextlib.ExitStack() as load:
        with chat.killed_afterwards(model):
            # Eight sessions in two hosts need two connections. A client closes a connection that is idle for 5 s.
            eventually(lambda: len({greet(f"guest-{number}") for number in range(8)}) <= 2)

            begin("leaves").close()
            model.may_finish.set()
            chat.say("leaves", "refund 50 slowly")

            load.enter_context(customers.asking())
            customers.wait_for_new_turns()
            stream = begin("killed")
            kill_actors("SessionHost")
            kill_actors("AccountHost")
            model.may_finish.set()
            assert list(stream) == [TRY_LATER]
            chat.say("killed", "refund 50 slowly")

        customers.wait_for_new_turns()  # without a driver
        stream = begin("deployed")
        chat.program.path.write_text(chat.program.path.read_text().replace("Be brief.", "Be kind."))
        with ThreadPoolExecutor(1) as pool:  # the script waits for open streams
            rest = pool.submit(finish_once_deployed, stream)
            with chat.killed_afterwards(model):
                assert "Be brief." in model.runs[rest.result()[-1]["answer"]].instructions
                customers.wait_for_new_turns()

    for lines in chat.responses:
        text = "".join(line.get("token", "") for line in lines).removeprefix(PREAMBLE)
        answers = [line["answer"] for line in lines if "answer" in line]
        assert any(whole.startswith(text) for whole in answers or model.runs), lines

    ACCOUNTS.wait_until_delivered(timeout_s=PROGRAM_S)
    sessions, balances = SESSIONS.to_frame("tokens", "refunds"), ACCOUNTS.to_frame("balance").balance
    for user in ("leaves", "killed", "deployed"):
        assert sessions.refunds[user] == [{"amount": 50, "status": "waiting"}]
    assert list(balances.index) == list(customers.answers)
    for user, answers in customers.answers.items():
        amounts, last = range(1, len(answers) + 1), model.runs[answers[-1]]
        assert balances[user] == sum(amounts[::2])
        assert [refund["amount"] for refund in sessions.refunds[user]] == list(amounts)
        assert sessions.tokens[user] == 2 * USAGE["total_tokens"] * len(answers)
        assert "Be kind." in last.instructions
        assert last.texts == [f"refund {amount}" for amount in amounts[-21:]]  # 20 saved turns, and the new one
