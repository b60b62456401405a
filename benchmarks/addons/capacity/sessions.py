"""Conversations of a support agent, from a file or made up.

A file has a JSON list of sessions. A session is a list of messages in OpenAI's chat format, with the system prompt
first. The made-up sessions imitate tau-bench's: 7 turns, 24 messages and 10 kB of JSON, which zlib shrinks to a
quarter, and a system prompt of 6.2 kB.
"""

from __future__ import annotations

import json
import random
import string
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeAlias

SESSION_COUNT: Final = 40
PROMPT_BYTES: Final = 6200
WORD_COUNT: Final = 300
TOOL_CALLS: Final = (0, 1, 0, 2, 1, 0, 1)
"""How often the model calls a tool in each turn of a made-up session."""

Message: TypeAlias = dict[str, Any]


class Conversation(NamedTuple):
    prompt: str
    turns: list[list[Message]]
    """A turn has the user's message, any tool calls with their results, and the answer."""


def load_conversations(file: Path | None) -> list[Conversation]:
    """Without a file, returns made-up conversations, which are the same at each call."""
    sessions = _Author().sessions() if file is None else json.loads(file.read_text())
    return [_conversation_of(messages) for messages in sessions]


def describe(file: Path | None) -> str:
    """Says which sessions a run has used, and how large they are."""
    conversations = load_conversations(file)
    count = len(conversations)
    turn_count = sum(len(each.turns) for each in conversations) / count
    json_kb = sum(len(json.dumps(each.turns)) for each in conversations) / count / 1000
    source = "made-up sessions" if file is None else f"sessions of {file.name}"
    return f"{count} {source}, with {turn_count:.1f} turns and {json_kb:.1f} kB of JSON on average"


def _conversation_of(messages: list[Message]) -> Conversation:
    """Leaves out a turn without an answer, such as the user's goodbye."""
    turns: list[list[Message]] = []
    for message in messages[1:]:
        if message["role"] == "user":
            turns.append([])
        turns[-1].append(message)
    return Conversation(messages[0]["content"], [turn for turn in turns if turn[-1]["role"] == "assistant"])


class _Author:
    """Makes up text. A few words are frequent, as in a real language, so that the text compresses like real text."""

    def __init__(self) -> None:
        self._random = random.Random(0)
        self._words = [self._letters(self._random.randint(3, 9)) for _ in range(WORD_COUNT)]
        self._weights = [1 / rank for rank in range(1, WORD_COUNT + 1)]

    def sessions(self) -> list[list[Message]]:
        prompt = {"role": "system", "content": self._text(PROMPT_BYTES)}
        return [[prompt, *self._messages()] for _ in range(SESSION_COUNT)]

    def _messages(self) -> list[Message]:
        messages: list[Message] = []
        for call_count in TOOL_CALLS:
            messages.append({"role": "user", "content": self._text(100)})
            for _ in range(call_count):
                messages += self._tool_call()
            messages.append({"role": "assistant", "content": self._text(320)})
        return messages

    def _tool_call(self) -> list[Message]:
        call_id = f"call_{self._letters(24)}"
        function = {"name": "look_up", "arguments": json.dumps({"id": self._letters(8)})}
        rows = [{name: self._random.randrange(100) for name in self._words[:12]} for _ in range(5)]
        return [
            {"role": "assistant", "content": None, "tool_calls": [{"id": call_id, "function": function}]},
            {"role": "tool", "tool_call_id": call_id, "name": "look_up", "content": json.dumps(rows)},
        ]

    def _text(self, size_bytes: int) -> str:
        return " ".join(self._random.choices(self._words, self._weights, k=size_bytes // 3))[:size_bytes]

    def _letters(self, count: int) -> str:
        return "".join(self._random.choices(string.ascii_lowercase, k=count))
