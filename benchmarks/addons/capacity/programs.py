"""The programs that keep sessions in entities: the manual's agent service, and two that append dicts to a list.

The service is the real docs/examples/chat.py with a real pydantic-ai agent. Only its model and tools are replaced, by
ones that repeat a recorded turn. The base commit runs this file too, so it uses only public names.
"""

from __future__ import annotations

import functools
import runpy
from collections import deque
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from pydantic_ai import Agent, Tool
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from benchmarks.addons.capacity.sessions import Conversation, Message
from raft_actors import kv

STORE: Final = "chat"
COLLECTION: Final = "sessions"
PREFIX: Final = f".entities/{COLLECTION}/"
DAY_S: Final = 86_400
ANSWER_S: Final = 120.0

_SCRIPT: Final[deque[Message]] = deque()
"""What the model and the tools have yet to say in the present turn."""


def user_id(number: int) -> str:
    return f"user-{number:08}"


def request_id(number: int) -> str:
    return f"request-{number}"


def load_service(examples: Path, chat_agent: SimpleNamespace) -> dict[str, Any]:
    """Runs chat.py up to its start of Ray, with `chat_agent` as that module. Returns the program's global names."""
    source = (examples / "chat.py").read_text().partition("\nray.init()")[0]
    names: dict[str, Any] = {"__name__": "__main__", "chat_agent": chat_agent}
    exec(source.replace("import chat_agent\n", "").replace("from ray import serve\n", ""), names)
    names["MODEL"] = None
    # Release 2.1's service has a nightly timer. It fires once in the first day, at whatever hour the benchmark runs.
    names["seconds_until_night"] = lambda: 0.75 * DAY_S
    return names


class Service:
    """The agent service of the folder `examples`, on a store in memory."""

    def __init__(self, examples: Path, conversations: list[Conversation]) -> None:
        messages = [message for each in conversations for turn in each.turns for message in turn]
        tools = frozenset(call["function"]["name"] for each in messages for call in each.get("tool_calls") or ())
        chat_agent = SimpleNamespace(**runpy.run_path(str(examples / "chat_agent.py")))
        chat_agent.agent = functools.partial(_agent, tools)
        names = load_service(examples, chat_agent)
        names["INSTRUCTIONS"] = conversations[0].prompt
        self.sessions = kv.entities(names["Session"], COLLECTION)

    def replay(self, user: str, turns: list[list[Message]], first_number: int = 0) -> None:
        for number, turn in enumerate(turns, first_number):
            _SCRIPT.extend(turn[1:])
            stream = self.sessions[user].say.remote(request_id(number), turn[0]["content"])
            items = [item.result(ANSWER_S) for item in stream]
            assert items[-1] == {"answer": turn[-1]["content"]}
            assert not _SCRIPT


@functools.cache
def greeting_agent(_model_name: None) -> Agent:
    """Answers "hello" to everything. A host on Ray cannot see this process's script."""

    async def greet(*_: object) -> AsyncIterator[str]:
        yield "hello"

    return Agent(FunctionModel(stream_function=greet))


@functools.cache
def _agent(tool_names: frozenset[str], _model_name: None) -> Agent:
    tools = [Tool.from_schema(_tool, name, None, {"type": "object"}) for name in sorted(tool_names)]
    return Agent(FunctionModel(stream_function=_model), tools=tools)


async def _model(*_: object) -> AsyncIterator[str | dict[int, DeltaToolCall]]:
    """Streams a text as one token, unless the message lists its "tokens"."""
    message = _SCRIPT.popleft()
    if message["content"]:
        for token in message.get("tokens", [message["content"]]):
            yield token
    for index, call in enumerate(message.get("tool_calls") or ()):
        yield {index: DeltaToolCall(call["function"]["name"], call["function"]["arguments"], tool_call_id=call["id"])}


async def _tool(**_: object) -> str:
    return str(_SCRIPT.popleft()["content"])


@kv.durable(store=STORE)
class InKvList:
    def __init__(self, _: str) -> None:
        self.history = kv.List[Message]()

    def add(self, messages: list[Message]) -> None:
        self.history.extend(messages)


@kv.durable(store=STORE)
class InList:
    def __init__(self, _: str) -> None:
        self.history: list[Message] = []

    def add(self, messages: list[Message]) -> None:
        self.history.extend(messages)


class Dicts:
    """Appends each turn's messages to an entity of the class `InKvList` or `InList`, on a store in memory."""

    def __init__(self, cls: type) -> None:
        self._sessions = kv.entities(cls, COLLECTION)

    def replay(self, user: str, turns: list[list[Message]]) -> None:
        for turn in turns:
            self._sessions[user].add.remote(turn).result(ANSWER_S)
