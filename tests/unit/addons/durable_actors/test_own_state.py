"""An object without `key=` that is no Ray actor does not load a state that came from other arguments."""

from __future__ import annotations

import contextlib
import functools
import random
import sqlite3
import threading
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.state.changes import fingerprints
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.kv.errors import DurableActorError

pytestmark = pytest.mark.usefixtures("kv_store")
generator = random.Random()


class Lines:
    def add(self, line: str) -> list[str]:
        vars(self).setdefault("lines", []).append(line)
        return list(vars(self)["lines"])


def notes(init: Callable[..., None], **options: Any) -> Any:
    return kv.durable(**options)(type("Notes", (Lines,), {"__init__": init}))


def direct(self: Any, user: str = "ann") -> None:
    self.user = user


def derived(self: Any, user: str) -> None:
    self.folder = f"/home/{user.upper()}"


def with_an_id(self: Any, user: str) -> None:
    self.about = {
        "id": uuid.uuid4(),
        "user": user,
    }


def through_a_variable(self: Any, user: str) -> None:
    name = user.title()
    self.name = name


def through_a_parameter(self: Any, user: str, folder: str = "") -> None:
    if not folder:
        folder = f"/home/{user}"
    self.folder = folder


def through_a_helper(self: Any, user: str) -> None:
    self.user = None
    direct(self, user)


def through_a_branch(self: Any, user: str) -> None:
    if user == "ann":
        self.role = "admin"
    else:
        self.role = "guest"


def into_a_table(self: Any, user: str) -> None:
    self.roles = kv.Table({user: "owner"})


def into_a_list(self: Any, user: str) -> None:
    self.members = kv.List[str]()
    self.members.append(user)


def through_a_global(self: Any, user: str) -> None:
    generator.seed(user)
    self.salt = generator.random()


def only_for_ann(self: Any, user: str) -> None:
    if user == "ann":
        self.is_admin = True


def through_an_attribute(self: Any, user: str) -> None:
    self.names = []
    self.names.append(user)


def through_locals(self: Any, user: str) -> None:
    self.settings = {name: value for name, value in [*locals().items()] if name != "self"}


def into_a_closure(self: Any, user: str) -> None:
    self.name = lambda: user


@functools.wraps(direct)
def decorated(*args: Any, **kwargs: Any) -> None:
    direct(*args, **kwargs)


INDIRECT = [through_a_variable, through_a_parameter, through_a_helper, through_a_branch, into_a_table, into_a_list]
INDIRECT += [through_a_global, only_for_ann, through_an_attribute, through_locals, into_a_closure]


@pytest.mark.parametrize("init", [direct, derived, with_an_id, decorated, *INDIRECT])
def test_another_users_object_is_rejected_and_replaces_nothing(init: Callable[..., None]) -> None:
    ann = notes(init)("ann")
    ann.add("PIN")
    with pytest.raises(DurableActorError, match=r"key='Notes' .*key=lambda user: user"):
        notes(init)("bob")
    assert ann.add("tea") == ["PIN", "tea"]
    assert notes(init)("ann").add("jam") == ["PIN", "tea", "jam"]


def cyclic(user: str) -> list[Any]:
    nodes: list[Any] = [[user] for _ in range(30)]
    for node in nodes:
        node += nodes
    return nodes


def consuming(self: Any, users: Any) -> None:
    self.user = users.pop() if type(users) is list else next(users)


HARD_TO_HASH = {
    "cyclic": (direct, cyclic),
    "huge": (direct, lambda user: {*range(fingerprints.OBJECTS_MAX), user}),
    "emptied": (consuming, lambda user: [user]),
    "generator": (consuming, lambda user: (each for each in [user])),
}


@pytest.mark.parametrize(("init", "argument"), HARD_TO_HASH.values(), ids=HARD_TO_HASH)
def test_an_argument_that_is_hard_to_hash_tells_users_apart(init: Any, argument: Callable[[str], Any]) -> None:
    notes(init)(argument("ann")).add("PIN")
    with pytest.raises(DurableActorError, match="key='Notes'"):
        notes(init)(argument("bob"))
    assert notes(init)(argument("ann")).add("tea") == ["PIN", "tea"]


def test_what_cannot_be_compared_at_all_needs_a_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fingerprints, "DEEP_OBJECTS_MAX", 10)
    notes(direct)(cyclic("ann")).add("PIN")
    with pytest.raises(DurableActorError, match="key='Notes'"):
        notes(direct)(cyclic("ann"))
    assert notes(direct, key="Notes")(cyclic("ann")).lines == ["PIN"]


def test_a_transient_argument_is_suspected_of_what_is_read_from_it() -> None:
    def init(self: Any, database: dict[str, str]) -> None:
        self.database = database
        self.user = self.database["user"]

    notes(init, transient=("database",))({"user": "ann", "token": "old"})
    notes(init, transient=("database",))({"user": "ann", "token": "new"})
    with pytest.raises(DurableActorError, match="whose user"):
        notes(init, transient=("database",))({"user": "bob"})


class Helpers(Lines):
    URL = "https://example.com"

    def set_up(self: Any) -> None:
        self.name = self.user.title()

    def title(self: Any) -> Any:
        return self.user.title()

    def connect(self, user: str) -> str:
        self.name = user.title()
        return user

    def log_in(self: Any) -> None:
        self.session = f"{self.URL}/{self.user}"

    @property
    def folder(self: Any) -> str:
        return f"/home/{self.user}"

    @folder.setter
    def folder(self, path: str) -> None:
        self.name = path


SAVING_HELPERS = [
    "self.set_up()",
    "self.name = self.title()",
    "self.name = self.folder",
    "self.session = self.connect(user)",
    "self.name = None; Helpers.set_up(self)",
    "self.name = vars(self)['user']",
    "self.log_in(); self.name = self.session",
    "direct(self, user); self.name = self.user",
    "set_up(self)",
    "self.names = []; self.names.append(self.user)",
    "self.name = None; self.folder = user",
    "self.name = f'{user}/{time.time() > 0}'",
    "self.name = uuid.uuid4(); self.set_up()",
    "self.name = uuid.uuid4(); setattr(self, 'name', user)",
    "setattr(self, 'name', user); if not user: self.name = uuid.uuid4()",
    "self.names = [time.time() > 0]; self.names.append(user)",
    "title = user.title(); self.name = f'{title}/{time.time() > 0}'",
]


def with_a_transient_user(statement: str) -> Any:
    names = globals() | {"set_up": Helpers.set_up, "time": time}
    exec("def init(self, user):\n self.user = user\n " + statement.replace("; ", "\n "), names)
    return kv.durable(transient=("user", "session"))(type("Notes", (Helpers,), {"__init__": names["init"]}))


@pytest.mark.parametrize("statement", SAVING_HELPERS)
def test_a_transient_argument_that_a_helper_saves_tells_users_apart(statement: str) -> None:
    with_a_transient_user(statement)("ann").add("PIN")
    with pytest.raises(DurableActorError, match=r"whose name.* for user"):
        with_a_transient_user(statement)("bob")
    assert with_a_transient_user(statement)("ann").add("tea") == ["PIN", "tea"]


def test_a_helper_that_passes_an_argument_only_to_a_transient_attribute_saves_nothing() -> None:
    cls = with_a_transient_user("self.id = uuid.uuid4(); self.log_in()")
    cls("old token").add("a")
    assert cls("new token").add("b") == ["a", "b"]


def test_a_closure_may_save_what_a_later_line_makes_transient() -> None:
    def init(self: Any, user: str) -> None:
        def title() -> Any:
            return self.user.title()

        self.user = user
        self.name = title()

    notes(init, transient=("user",))("ann")
    with pytest.raises(DurableActorError, match="whose name"):
        notes(init, transient=("user",))("bob")


USES = ["user.title()", "self.user.title()", "if not user: raise ValueError", "self.session = self.title()"]


@pytest.mark.parametrize("use", USES)
def test_an_id_and_the_time_do_not_come_from_an_argument_that_init_merely_uses(use: str) -> None:
    cls = with_a_transient_user(f"self.id = uuid.uuid4().hex; {use}; self.began = time.time()")
    cls("old token").add("a")
    assert cls("new token").add("b") == ["a", "b"]


def test_a_dataclass_may_use_a_connection_and_draw_an_id() -> None:
    @kv.durable(transient=("database",))
    @dataclass
    class Shop(Lines):
        database: sqlite3.Connection
        id: str = field(default_factory=lambda: str(uuid.uuid4()))
        began: float = field(default_factory=time.time)

        def __post_init__(self) -> None:
            self.database.execute("create table if not exists orders (id)")

    with contextlib.closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
        Shop(database).add("a")
        assert Shop(database).add("b") == ["a", "b"]
        with pytest.raises(DurableActorError, match="whose id"):
            Shop(database, id="bob")


def logging_in(self: Any, password: str) -> None:
    self.is_admin = password.startswith("ann")


def logging_in_by_keyword(self: Any, **options: str) -> None:
    logging_in(self, **options)


@pytest.mark.parametrize("init", [logging_in, logging_in_by_keyword])
def test_no_hash_of_a_password_is_stored(init: Any, kv_store: kv.Client) -> None:
    notes(init)(password="ann1").add("a")
    assert not any(kv_store.get(ActorKeys("Notes").manifest)["arguments"].values())
    assert notes(init)(password="ann2").add("b") == ["a", "b"]
    with pytest.raises(DurableActorError, match="whose is_admin"):
        notes(init)(password="bob")


def test_a_transient_argument_is_not_hashed_and_a_missing_one_gets_the_usual_error() -> None:
    class Model:
        def __reduce_ex__(self, _: Any) -> Any:
            hashed.append(self)

    def init(self: Any, model: Model) -> None:
        self.model = model
        direct(self)

    hashed: list[Model] = []
    notes(init, transient=("model",))(Model())
    assert hashed == []
    with pytest.raises(TypeError, match="missing 1 required positional argument"):
        notes(init)()


def test_a_helper_is_not_suspected_of_an_argument_that_it_cannot_reach() -> None:
    def init(self: Any, token: str, callback: Any) -> None:
        direct(self, str(uuid.uuid4()))
        self.header = f"Bearer {token}"
        self.callback = callback

    notes(init, transient=("header",))("old", lambda: 1).add("a")
    assert notes(init, transient=("header",))("new", lambda: 1).add("b") == ["a", "b"]


@pytest.mark.parametrize("is_in_call", [False, True])
def test_an_object_never_loads_the_state_that_another_user_has_made_after_a_deletion(
    is_in_call: bool, kv_store: kv.Client
) -> None:
    def replace_state() -> None:
        kv.delete_durable(kv_store, "Notes")
        notes(direct)("bob").add("PIN")

    def run(self: Any) -> None:
        self.count = 1
        while pending:
            thread = threading.Thread(target=pending.pop())
            thread.start()
            thread.join()

    ann = kv.durable(type("Notes", (Lines,), {"__init__": direct, "run": run}))("ann")
    pending = [replace_state] if is_in_call else []
    if not is_in_call:
        replace_state()
    for attempt in ann.run, lambda: ann.add("tea"):
        with pytest.raises(kv.RaftActorsError):
            attempt()
    assert kv.read_durable(kv_store, "Notes") == {"user": "bob", "lines": ["PIN"]}


def test_both_keys_of_the_advice_work() -> None:
    notes(direct)().add("PIN")
    with pytest.raises(DurableActorError, match="whose user may have come from another argument"):
        notes(direct, version=2, migrate=lambda old, _: old)(user="bob")
    assert notes(direct)(user="ann").add("tea") == ["PIN", "tea"]
    assert notes(direct, key="Notes")("bob").add("jam") == ["PIN", "tea", "jam"]
    assert notes(direct, key=lambda user: user)("bob").add("milk") == ["milk"]
    assert notes(direct, across_jobs=False)("eve").add("egg") == ["egg"]


@pytest.mark.parametrize("init", [direct, derived, through_a_helper])
def test_a_state_without_hashes_of_the_arguments_is_guarded_too_and_loads_in_a_full_store(
    init: Any, kv_store: kv.Client
) -> None:
    notes(init)("ann").add("PIN")
    manifest = kv_store.get(key := ActorKeys("Notes").manifest)
    del manifest["arguments"]
    unreserved(kv_store).put(key, manifest | {"format": 5})
    kv_store.put("ballast", bytes(10_000))
    kv_store.set_quota(kv_store.quota().state_bytes - 5000)
    with pytest.raises(DurableActorError, match="another argument"):
        notes(init)("bob")
    assert notes(init)("ann").lines == ["PIN"]


def test_values_that_no_changed_argument_has_made_may_differ() -> None:
    def release(limit: int) -> Any:
        def init(self: Any, user: str, token: str, *, is_verbose: bool) -> None:
            self.id = f"{user}/{uuid.uuid4()}"
            self.header = f"Bearer {token}"

        def init_with_a_helper(self: Any, user: str, token: str, **_: bool) -> None:
            self.header = token
            self.id, self.limit = uuid.uuid4(), limit
            direct(self, user)

        return init, init_with_a_helper

    first, second = release(1), release(2)
    notes(first[0], transient=("header",))("ann", "old", is_verbose=False).add("a")
    assert notes(second[0], transient=("header",))("ann", "new", is_verbose=True).add("b") == ["a", "b"]
    notes(first[1], transient=("header",))("ann", "old").add("c")
    assert notes(second[1], transient=("header",))("ann", "new").add("d") == ["a", "b", "c", "d"]


def test_a_new_first_value_that_happens_to_be_an_unchanged_argument_is_accepted() -> None:
    def release(is_open: bool) -> Any:
        def init(self: Any, *, is_verbose: bool = True) -> None:
            self.is_open = is_open
            direct(self)

        return notes(init)

    release(is_open=False)().add("a")
    assert release(is_open=True)().add("b") == ["a", "b"]


def test_a_base_class_without_arguments_makes_no_argument_suspect() -> None:
    class Base(Lines):
        def __init__(self, user: str = "") -> None:
            self.user = user

    @kv.durable(transient=("header",))
    class Session(Base):
        def __init__(self, token: str) -> None:
            super().__init__()
            self.id = uuid.uuid4()
            self.header = f"Bearer {token}"

    @kv.durable
    class Notes(Base):
        def __init__(self, user: str) -> None:
            super().__init__(user)

    Session("old").add("a")
    assert Session("new").add("b") == ["a", "b"]
    Notes("ann")
    with pytest.raises(DurableActorError, match="whose user"):
        Notes("bob")


def test_a_dataclass_is_checked() -> None:
    @kv.durable
    @dataclass
    class Trainer(Lines):
        epochs: int
        id: uuid.UUID = field(default_factory=uuid.uuid4)

    Trainer(10).add("a")
    assert Trainer(epochs=10).add("b") == ["a", "b"]
    with pytest.raises(DurableActorError, match="key='Trainer'"):
        Trainer(epochs=20)
