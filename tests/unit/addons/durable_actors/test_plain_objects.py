"""Outside Ray, an object whose constructor is given arguments needs `key=`."""

from __future__ import annotations

import asyncio
import re
from dataclasses import dataclass
from typing import Any

import pytest

from raft_actors import ConfigError, kv
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.store import unreserved
from tests.support.kv.waiters import LONG_S

pytestmark = pytest.mark.usefixtures("kv_store")


def chat(**options: Any) -> Any:
    @kv.durable(transient=("token",), **options)
    class Chat:
        def __init__(self, token: str = "guest") -> None:
            self.token, self.history = token, list[str]()

        def say(self, text: str) -> list[str]:
            self.history.append(text)
            return list(self.history)

    return Chat


@pytest.mark.parametrize("options", [{}, {"across_jobs": True}])
def test_even_the_first_object_is_rejected_and_writes_nothing(options: dict[str, Any], kv_store: kv.Client) -> None:
    for create in lambda: chat(**options)("ann"), lambda: chat(**options)(token=None):
        with pytest.raises(ConfigError, match=r"key='Chat'.*key=lambda user.*class ChatInTest\(Chat\)"):
            create()
    assert kv.list_durable(kv_store) == []


def test_a_rejected_object_does_not_replace_the_running_one() -> None:
    guest = chat()()
    with pytest.raises(ConfigError):
        chat()("bob")
    assert guest.say("a") == ["a"]
    assert chat()().say("b") == ["a", "b"]


def test_every_kind_of_constructor_follows_the_rule() -> None:
    @kv.durable
    @dataclass
    class Trainer:
        epochs: int

    @kv.durable
    class Waiting:
        async def __init__(self, user: str) -> None:  # type: ignore[misc]
            self.user = user

    class Child(chat()):  # type: ignore[misc]
        pass

    for create in lambda: Trainer(3), lambda: asyncio.run(object.__new__(Waiting).__init__("ann")), lambda: Child("a"):
        with pytest.raises(ConfigError, match="has arguments, but no key="):
            create()


def test_a_private_state_needs_no_key() -> None:
    assert [chat(across_jobs=False)(user).say(user) for user in ("ann", "bob")] == [["ann"], ["bob"]]


def test_the_first_advice_keeps_the_state_of_an_earlier_release_with_its_hashes(kv_store: kv.Client) -> None:
    chat()().say("a")
    key = ActorKeys("Chat").manifest
    unreserved(kv_store).put(key, kv_store.get(key) | {"arguments": {"token": "0" * 32 + "=", ".history": ""}})
    assert kv.read_durable(kv_store, "Chat") == {"history": ["a"]}
    assert chat(key="Chat")("ann").say("b") == ["a", "b"]


def test_the_second_advice_gives_each_user_a_state() -> None:
    def init(self: Any, user: str, token: str) -> None:
        self.token, self.history = token, []

    for name in "Chat", "Notes":
        cls = type(name, (), {"__init__": init, "say": chat().say.__wrapped__})
        with pytest.raises(ConfigError) as caught:
            kv.durable(transient=("token",))(type(name, (cls,), {}))("ann", token="secret")
        (advised,) = re.findall(r"key=(lambda .*?), and", str(caught.value))
        keyed: Any = kv.durable(key=eval(advised), transient=("token",))(cls)
        said = [keyed(user, token=str(number)).say(user) for number, user in enumerate(["ann", "bob", "ann"])]
        assert said == [["ann"], ["bob"], ["ann", "ann"]]


def test_the_third_advice_leaves_the_class_fit_for_entities(kv_store: kv.Client) -> None:
    """tests/integration/addons/test_durable_actors.py shows the same for Ray actors."""
    cls = chat()

    @kv.durable(key="Chat", transient=("token",))
    class ChatInTest(cls):  # type: ignore[misc, valid-type]
        pass

    ChatInTest("old").say("a")
    assert ChatInTest("new").say("b") == ["a", "b"]
    assert kv.entities(cls, "chats", hosts=1)["ann"].say.remote("c").result(LONG_S) == ["c"]
    assert kv.read_durable(kv_store, ".entities/chats/ann") == {"history": ["c"]}
