"""How actors are created: name conflicts, large arguments, and inherited environment variables. Runs without Ray."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raft_actors.cluster.caller import keeper_creation
from raft_actors.cluster.keeper.actor import keeper_actor_options
from raft_actors.cluster.members import actors
from raft_actors.cluster.members.actors import from_fragments, packed
from raft_actors.cluster.nodes import RayNode, own_variables, pin_to_address
from raft_actors.cluster.recorder import recorder_options
from raft_actors.cluster.settings.options import differences
from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError
from raft_actors.faults.injector import injector_actor_options
from raft_actors.kv.server.machine import KVMachine
from raft_actors.network import actors as connection
from raft_actors.network import priority
from raft_actors.network.actors import create_or_find, in_fragments
from raft_actors.network.priority import LOCAL_RAY_VARIABLE, NICENESS_VARIABLE, with_priority, with_priority_if_needed
from raft_actors.peer.actor import peer_actor_options
from raft_actors.server.actor import server_actor_options
from raft_actors.storage.inspection import expand_root
from tests.support.cluster.options import options_of


class TestNamesThatAreTaken:
    """Ray's `ValueError` says so, and much else."""

    @pytest.fixture
    def actors(self, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
        """Those that Ray finds."""
        found: dict[str, str] = {}
        monkeypatch.setattr(connection, "find_actor", found.get)
        monkeypatch.setattr(connection, "CREATE_PAUSE_S", 0.0)
        return found

    @staticmethod
    def rejected(times: int, why: str) -> Callable[[], str]:
        """Makes an actor after so many rejections."""
        left = iter(range(times))

        def create() -> str:
            if next(left, None) is not None:
                raise ValueError(why)
            return "made"

        return create

    def test_the_actor_that_took_the_name_first_is_returned(self, actors: dict[str, str]) -> None:
        actors["name"] = "theirs"
        assert create_or_find("name", self.rejected(1, "the name is taken")) == ("theirs", False)

    def test_a_name_that_is_free_again_is_taken(self, actors: dict[str, str]) -> None:
        assert create_or_find("name", self.rejected(2, "the name is taken")) == ("made", True)

    def test_another_rejection_is_said(self, actors: dict[str, str]) -> None:
        with pytest.raises(ValueError, match="no bundle has node:"):
            create_or_find("name", self.rejected(1000, "no bundle has node:10.0.0.1"))


@pytest.mark.parametrize(
    "options_of_actor",
    [
        keeper_actor_options,
        peer_actor_options,
        server_actor_options,
        recorder_options,
        injector_actor_options,
    ],
)
def test_actors_that_outlive_their_makers_stay_out_of_placement_groups(
    options_of_actor: Callable[[str], dict[str, Any]],
) -> None:
    assert options_of_actor("g")["scheduling_strategy"] == "DEFAULT"


class Actor:
    """Remembers what it was made with."""

    def __init__(self, number: int, code: bytes) -> None:
        self.made_with = number, code


def test_large_constructor_arguments_are_split_into_fragments() -> None:
    """Those above 100 kB die with who passes them."""
    fragments = in_fragments(packed(7, bytes(300_000)))
    assert max(map(len, fragments)) < 100_000
    assert from_fragments(Actor).__name__ == "Actor"
    assert from_fragments(Actor)(*fragments).made_with == (7, bytes(300_000))


def test_oversized_constructor_arguments_are_rejected_with_their_size() -> None:
    with pytest.raises(ConfigError, match=r"takes 9\.0 MiB as code"):
        packed(bytes(9 * 1024 * 1024))


@pytest.mark.parametrize("value", ["in(a,b)", "!in(a,b)", "!a", "exists()", "", " a", "a,b", None, 3])
def test_a_placement_takes_values_and_no_operators(value: Any) -> None:
    with pytest.raises(ConfigError, match=r"placement: rack=.* is not a plain label value"):
        options_of(1, placement=({"rack": value},))


def test_a_placement_takes_what_a_label_can_be() -> None:
    labels = {"topology.kubernetes.io/zone": "eu-west_1.a", "rack": "7"}
    assert options_of(1, placement=(labels,)).placement == (labels,)


@pytest.mark.parametrize("runtime_env", [{"working_dir": "/here"}, {"py_modules": ["./mine"]}, {"pip": 3}])
def test_an_environment_that_ray_takes_for_no_actor_is_rejected_at_once(runtime_env: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"runtime_env=.*Ray does not take it"):
        options_of(1, runtime_env=runtime_env)


@pytest.mark.parametrize(
    ("data_dir", "variables", "root"),
    [
        (None, {}, None),
        (None, {"OTHER": "/x"}, None),
        (None, {"RAFT_ACTORS_HOME": "/mnt/$DISK"}, "/mnt/$DISK"),
        ("~/data", {"RAFT_ACTORS_HOME": "/mnt"}, "~/data"),
        ("$DISK/${DISK}s/$DISKS", {"DISK": "/mnt"}, "/mnt//mnts/$DISKS"),
        ("$DISK/data", {"OTHER": "/x"}, "$DISK/data"),
    ],
)
def test_a_data_dir_means_the_same_without_the_jobs_variables(
    data_dir: str | None, variables: dict[str, str], root: str | None
) -> None:
    assert expand_root(variables, data_dir) == root


@pytest.fixture(autouse=True)
def without_priority_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(NICENESS_VARIABLE, raising=False)
    monkeypatch.delenv(LOCAL_RAY_VARIABLE, raising=False)


def test_a_task_that_searches_for_data_uses_its_nodes_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    inherited: dict[str, Any] = {}
    monkeypatch.setattr("raft_actors.cluster.nodes.inherited_environment", lambda: inherited)
    assert own_variables() == with_priority({})
    inherited["env_vars"] = {"RAFT_ACTORS_HOME": "/job", "OTHER": "x"}
    assert own_variables() == with_priority({"runtime_env": {"env_vars": {"RAFT_ACTORS_HOME": "${RAFT_ACTORS_HOME}"}}})


def test_a_peer_keeps_its_data_where_it_is_looked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """The members' environment may have another $HOME, in which `~` would be another place."""
    made: dict[str, dict[str, Any]] = {}
    monkeypatch.setattr("raft_actors.cluster.nodes.inherited_environment", lambda: {"env_vars": {"HOME": "/members"}})
    monkeypatch.setattr(actors, "_created", lambda _, options, *__: made.setdefault(options["name"], options))
    actors.Actors(options_of(1)).create(MemberId(0), pin_to_address("a"))
    assert made["raft:g:peer:0"]["runtime_env"] == own_variables()["runtime_env"]
    assert "HOME" not in made["raft:g:server:0"]["runtime_env"]["env_vars"]


@pytest.mark.parametrize(
    ("own", "inherited", "requested"),
    [
        pytest.param({}, None, "0", id="by default"),
        pytest.param({NICENESS_VARIABLE: "0"}, None, "0", id="other nodes may lack the creator's variable"),
        pytest.param({NICENESS_VARIABLE: "5"}, None, "5", id="the user's variable"),
        pytest.param({}, {NICENESS_VARIABLE: "5"}, None, id="the user's runtime environment"),
        pytest.param({NICENESS_VARIABLE: "0", LOCAL_RAY_VARIABLE: "0"}, None, None, id="our own local Ray"),
        pytest.param({NICENESS_VARIABLE: "5", LOCAL_RAY_VARIABLE: "0"}, None, "5", id="set after that Ray's start"),
    ],
)
def test_members_ask_for_their_niceness(
    monkeypatch: pytest.MonkeyPatch, own: dict[str, str], inherited: dict[str, str] | None, requested: str | None
) -> None:
    made: list[dict[str, Any]] = []
    for name, value in own.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(priority, "inherited_environment", lambda: {"env_vars": inherited})
    monkeypatch.setattr(actors, "_created", lambda _, options, *__: made.append(options))
    actors.Actors(options_of(1)).create(MemberId(0), pin_to_address("a"))
    expected = None if requested is None else {"env_vars": {NICENESS_VARIABLE: requested}}
    assert [options.get("runtime_env") for options in made] == [expected] * 2


class TestNodesWithTheSetting:
    @pytest.fixture(autouse=True)
    def cluster(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Plays the nodes in `values`. A node whose value is None does not answer."""
        self.values: dict[str, str | None] = {"a": "0", "b": "0"}
        self.asked: list[str] = []
        self.inherited: dict[str, Any] = {}
        head: dict[str, str] = {}
        played = {
            "connection": lambda: "connected",
            "inherited_environment": lambda: self.inherited,
            "read_from_head": head.get,
            "write_to_head": head.__setitem__,
            "_live_node_ids": lambda: list(self.values),
            "_ask": self.asked.append,
            "answers_of": lambda refs, _: {node_id: self.values[node_id] for node_id in refs},
        }
        for name, stand_in in played.items():
            monkeypatch.setattr(priority, name, stand_in)

    def ask(self) -> None:
        priority.ask_nodes(list(self.values), 1.0)

    @pytest.mark.parametrize(("of_b", "is_requested"), [("0", False), ("", True), ("5", True), (None, True)])
    def test_one_node_without_it_brings_the_request_back(self, of_b: str | None, is_requested: bool) -> None:
        self.values["b"] = of_b
        self.ask()
        assert bool(with_priority_if_needed({})) == bool(with_priority_if_needed({}, "b")) == is_requested
        assert with_priority_if_needed({}, "a") == {}

    def test_a_node_that_has_joined_counts_as_without_until_it_is_asked(self) -> None:
        self.ask()
        self.values["c"] = "0"
        assert with_priority_if_needed({}) == with_priority({})
        self.ask()
        assert (with_priority_if_needed({}), self.asked) == ({}, ["a", "b", "c"])

    def test_the_users_own_niceness_is_still_requested(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.ask()
        monkeypatch.setenv(NICENESS_VARIABLE, "5")
        assert with_priority_if_needed({}) == {"runtime_env": {"env_vars": {NICENESS_VARIABLE: "5"}}}

    def test_a_worker_that_has_an_environment_anyway_keeps_the_request(self) -> None:
        self.ask()
        given = {"runtime_env": {"pip": ["six"]}}
        assert with_priority_if_needed(given) == with_priority(given) != given

    def test_a_jobs_variable_does_not_answer_for_the_nodes(self) -> None:
        self.inherited["env_vars"] = {NICENESS_VARIABLE: "0"}
        self.ask()
        assert self.asked == []


def test_the_request_for_a_niceness_keeps_the_users_options() -> None:
    given = {"num_gpus": 1, "runtime_env": {"pip": ["six"], "env_vars": {"A": "1"}}}
    expected = {"num_gpus": 1, "runtime_env": {"pip": ["six"], "env_vars": {"A": "1", NICENESS_VARIABLE: "0"}}}
    assert with_priority(given) == expected
    assert given["runtime_env"]["env_vars"] == {"A": "1"}


def test_code_that_is_installed_nowhere_is_warned_of(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Beside a script it works, until it is moved."""
    (tmp_path / "beside_a_script.py").write_text("class Machine: pass\n")
    monkeypatch.syspath_prepend(tmp_path)
    keeper_creation.warn_of_loose_code(importlib.import_module("beside_a_script").Machine)
    assert f"{tmp_path / 'beside_a_script.py'} is not installed" in caplog.text
    caplog.clear()
    installed = KVMachine.from_settings, pytest.Item, type("Machine", (), {"__module__": "__main__"})
    for machine in installed:
        keeper_creation.warn_of_loose_code(machine)
    assert caplog.text == ""


def test_no_message_shows_a_variable_of_the_members_which_may_be_a_credential() -> None:
    def environment(secret: str) -> dict[str, Any]:
        return {"env_vars": {"AWS_SECRET_ACCESS_KEY": secret, "SAME": "SECRET0"}}

    running = options_of(1, runtime_env=environment("SECRET1"))
    lines = [
        *differences({"runtime_env": environment("SECRET2")}, running.public(), running.application),
        *differences({"runtime_env": {"pip": ["https://u:SECRET3@host/x"]}}, running.public(), running.application),
    ]
    assert lines == [
        "runtime_env: the given and the running one differ in AWS_SECRET_ACCESS_KEY",
        "runtime_env: the given and the running one differ in AWS_SECRET_ACCESS_KEY, SAME, pip",
    ]
    with pytest.raises(ConfigError) as rejected:
        options_of(1, runtime_env={**environment("SECRET1"), "pip": 3})
    assert "SECRET1" not in str(rejected.value)


@pytest.mark.parametrize(
    ("addresses", "preferred"), [("aaa", "012"), ("aa", "010"), ("aabb", "021"), ("abc", None)], ids=str
)
def test_members_that_share_a_machine_prefer_different_ray_nodes(addresses, preferred, monkeypatch):
    made = {}
    monkeypatch.setattr("raft_actors.cluster.nodes.inherited_environment", dict)
    monkeypatch.setattr(actors, "_created", lambda _, options, *__: made.setdefault(options["name"], options))
    members = actors.Actors(options_of(3))
    members.nodes = [RayNode(node_id=str(at) * 56, address=each, labels={}) for at, each in enumerate(addresses)]
    machines = sorted(set(addresses)) * 3
    for member in range(3):
        members.create(MemberId(member), pin_to_address(machines[member]))
    for part in ("peer", "server"):
        strategies = [made[f"raft:g:{part}:{member}"]["scheduling_strategy"] for member in range(3)]
        if preferred is None:
            assert strategies == ["DEFAULT"] * 3
        else:
            assert [(each.node_id[0], each.soft) for each in strategies] == [(each, True) for each in preferred]
