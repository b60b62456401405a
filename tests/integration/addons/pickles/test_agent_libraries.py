"""Agent libraries' objects that cause a warning, and the recipes of docs/examples/durable. No model is real."""

from __future__ import annotations

import asyncio
import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.process import advice
from raft_actors.kv.testing import ManualClock
from tests.support.addons.boxes import box
from tests.support.repository.blocks import DURABLE_EXAMPLES

pytestmark = [pytest.mark.libraries, pytest.mark.usefixtures("kv_store"), pytest.mark.filterwarnings("ignore")]
agents = pytest.importorskip("agents")
responses = pytest.importorskip("openai.types.responses")
langchain_tools = pytest.importorskip("langchain_core.tools")
llama_memory = pytest.importorskip("llama_index.core.memory")
llama_llms = pytest.importorskip("llama_index.core.llms")

SDK_RECIPE = (DURABLE_EXAMPLES / "with_openai_agents.py").read_text()
GRAPH_RECIPE = (DURABLE_EXAMPLES / "with_langgraph.py").read_text()
REFUNDS: list[int] = []


@agents.function_tool  # type: ignore[untyped-decorator]
def sdk_refund(amount: int) -> str:
    """Refunds an amount."""
    REFUNDS.append(amount)
    return "refunded"


@langchain_tools.tool  # type: ignore[untyped-decorator]
def langchain_refund(amount: int) -> None:
    """Refunds an amount."""
    REFUNDS.append(amount)


@pytest.fixture(autouse=True)
def no_tracing_and_no_earlier_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    agents.set_tracing_disabled(True)
    monkeypatch.setenv("LANGSMITH_TRACING_V2", "false")  # takes precedence over the other spellings
    advice.WARNED.clear()
    REFUNDS.clear()


@pytest.fixture
def imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], Any]]:
    """Makes a module of a recipe."""

    def load(source: str) -> Any:
        (tmp_path / "recipe.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module("recipe")

    yield load
    sys.modules.pop("recipe", None)


def warnings() -> list[str]:
    return [message % arguments for (message, _), arguments in advice.WARNED.items()]


def three_turns(cls: type, clock: ManualClock) -> list[Any]:
    """The entity is loaded from the store for each turn."""
    chats, answers = kv.entities(cls, "chats", idle_s=1), []
    for text in "abc":
        answers.append(chats["ann"].say.remote(text).result())
        clock.advance(60)
    return answers


@pytest.mark.parametrize("name", ["sdk_refund", "langchain_refund"])
def test_a_saved_tool_causes_a_warning(name: str) -> None:
    box().keep([globals()[name]])
    assert f"Box.attribute holds the function {__name__}.{name}," in " ".join(warnings())


def test_a_transient_tool_writes_to_the_modules_globals(kv_clock: ManualClock) -> None:
    @kv.durable(transient=["tools"])
    class Chat:
        def __init__(self, user: str) -> None:
            self.tools, self.turns = [langchain_refund], 0

        def say(self, text: str) -> None:
            self.turns += 1
            self.tools[0].invoke({"amount": self.turns})

    three_turns(Chat, kv_clock)
    assert (REFUNDS, warnings()) == ([1, 2, 3], [])


class RefundingModel(agents.Model):  # type: ignore[misc, name-defined]
    """Calls the tool in each turn, and then answers with all that the user has said."""

    async def get_response(self, *, input: Any, **_: Any) -> Any:
        said = "".join(each["content"] for each in input if each.get("role") == "user")
        if input[-1].get("role") == "user":
            item = responses.ResponseFunctionToolCall(
                type="function_call", call_id=said, name="sdk_refund", arguments=f'{{"amount": {len(said)}}}'
            )
        else:
            text = responses.ResponseOutputText(type="output_text", text=said, annotations=[])
            item = responses.ResponseOutputMessage(
                type="message", id=said, role="assistant", status="completed", content=[text]
            )
        return agents.ModelResponse(output=[item], usage=agents.Usage(), response_id=None)

    def stream_response(self, *_: Any, **__: Any) -> Any:
        pytest.fail("the recipe does not stream")


def test_the_recipe_for_the_agents_sdk(imported: Any, kv_clock: ManualClock) -> None:
    recipe = imported(SDK_RECIPE)
    recipe.agent.model, recipe.agent.tools = RefundingModel(), [sdk_refund]
    assert (three_turns(recipe.Chat, kv_clock), REFUNDS, warnings()) == (["a", "ab", "abc"], [1, 2, 3], [])


def test_a_saved_graph_causes_a_warning(imported: Any) -> None:
    box().keep(imported(GRAPH_RECIPE).builder.compile())
    assert "Box.attribute holds the marker langgraph." in " ".join(warnings())


def test_the_recipe_for_langgraph(imported: Any, kv_clock: ManualClock) -> None:
    answers = three_turns(imported(GRAPH_RECIPE).Chat, kv_clock)
    assert (answers, warnings()) == (["1 so far", "3 so far", "5 so far"], [])


def test_a_failed_turn_of_langgraph_leaves_nothing(imported: Any, kv_clock: ManualClock) -> None:
    recipe = imported(GRAPH_RECIPE.replace("  # call your model here", "\n    assert state['messages'][-1].content"))
    with pytest.raises(AssertionError):
        kv.entities(recipe.Chat, "chats", idle_s=1)["ann"].say.remote("").result()
    assert three_turns(recipe.Chat, kv_clock) == ["1 so far", "3 so far", "5 so far"]


def new_memory() -> Any:
    """The default tokenizer would download its vocabulary."""
    return llama_memory.Memory.from_defaults("chat", tokenizer_fn=str.split)


async def close(memory: Any) -> None:
    """Ends the thread of the memory's database, which would outlive the test."""
    await memory.sql_store._async_engine.dispose()


def test_a_saved_memory_of_llamaindex_causes_a_warning() -> None:
    @kv.durable
    class Chat:
        def __init__(self) -> None:
            self.memory = new_memory()

        async def say(self, text: str) -> None:
            await self.memory.aput(llama_llms.ChatMessage(text))
            await close(self.memory)

    asyncio.run(Chat().say("a"))
    assert "Memory.__getstate__ has removed the attribute sql_store" in " ".join(warnings())


def test_the_messages_of_a_memory_survive(kv_clock: ManualClock) -> None:
    @kv.durable
    class Chat:
        def __init__(self, user: str) -> None:
            self.history: list[Any] = []

        async def say(self, text: str) -> str:
            await (memory := new_memory()).aput_messages([*self.history, llama_llms.ChatMessage(text)])
            self.history = await memory.aget_all()
            await close(memory)
            return "".join(each.content for each in self.history)

    assert (three_turns(Chat, kv_clock), warnings()) == (["a", "ab", "abc"], [])
