"""A store in memory and a simulated store check a start as Ray would, and adopt its limits."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

import pytest

import raft_actors
from raft_actors import RaftConfig, SessionLimits, kv
from raft_actors.kv.testing import memory_store
from tests.support.simulation.planted_bugs import CorrectBank

MIB = 2**20

Run: TypeAlias = Callable[..., None]
"""Takes the code under test, and the test's options for its store."""


def limited(**limits: int) -> kv.Config:
    return kv.Config(limits=kv.Limits(**limits))


def in_memory(code: Callable[[], object], **options: Any) -> None:
    with memory_store(any_name=True, **options):
        code()


def in_a_task(code: Callable[[], object], **options: Any) -> None:
    with raft_actors.simulate(members=1, **options) as sim:
        sim.gather(sim.task(code))


@pytest.mark.parametrize("run", [in_memory, in_a_task])
class TestStore:
    @pytest.mark.parametrize(
        ("options", "said"),
        [
            ({"members": 99}, "members=99"),
            ({"data_dir": "data"}, "relative path"),
            ({"members": 3, "placement": [{"rack": "a"}]}, "1 label selectors"),
            ({"record_values": True}, "record_dir"),
            ({"storage_path": "ftp://host/folder"}, "ftp"),
            ({"restore": kv.RestoreConfig(point="monday")}, "needs an archive"),
            ({"runtime_env": {"working_dir": "."}}, "runtime_env"),
        ],
    )
    def test_an_invalid_option_raises(self, run: Run, options: dict[str, Any], said: str) -> None:
        with pytest.raises(kv.ConfigError, match=said):
            run(lambda: kv.start("jobs", **options))

    def test_a_deployed_start_runs_unchanged(self, run: Run) -> None:
        def code() -> None:
            store = kv.start(
                "jobs",
                members=5,
                placement=[{"rack": name} for name in "abcde"],
                data_dir="/mnt/nowhere",
                storage_path="s3://bucket/stores",
                record_dir="/mnt/nowhere/runs",
                runtime_env={"env_vars": {"A": "b"}, "pip": ["numpy"]},
                must_exist=True,
                config=kv.Config(raft=RaftConfig(heartbeat_interval_ms=100)),
            )
            assert store.put("a", 1)

        run(code, config=kv.Config(raft=RaftConfig(heartbeat_interval_ms=50)))

    def test_a_lower_limit_binds_the_members_and_older_clients_and_keeps_older_data(self, run: Run) -> None:
        def code() -> None:
            (older := kv.connect("jobs")).put("old", bytes(1000))
            for _ in range(2):
                store = kv.start("jobs", config=limited(value_bytes_max=100))
            store.put("new", bytes(100))
            for write in (store.append, older.put, kv.start("jobs").put):  # only a member knows an append's sum
                with pytest.raises(kv.errors.SizeLimitExceeded):
                    write("new", bytes(1 if write == store.append else 101))
            assert older.get("old") == bytes(1000)

        run(code)

    def test_wider_limits_apply_and_leave_the_tests_config_as_it_was(self, run: Run) -> None:
        def code() -> None:
            older = kv.connect("jobs")
            kv.start("jobs", config=limited(value_bytes_max=10 * MIB, lease_ttl_ms_min=1000))
            assert older.put("large", bytes(10 * MIB))
            with older.lease(ttl_s=1) as lease:
                assert lease.alive

        run(code, config=(config := kv.Config()))
        assert config == kv.Config()

    @pytest.mark.parametrize("set_by", ["nobody", "config", "set_quota"])
    def test_a_quota_applies_unless_the_store_has_one(self, run: Run, set_by: str) -> None:
        def code() -> None:
            if set_by == "set_quota":
                kv.connect("jobs").set_quota(MIB)
            store = kv.start("jobs", config=limited(state_bytes_max=2 * MIB))
            assert store.quota().state_bytes_max == (2 * MIB if set_by == "nobody" else MIB)

        run(code, config=limited(state_bytes_max=MIB) if set_by == "config" else None)

    @pytest.mark.parametrize(
        "config",
        [
            lambda number: limited(value_bytes_max=number),
            lambda number: kv.Config(sessions=SessionLimits(sessions_max=number)),
            lambda number: kv.Config(raft=RaftConfig(proposal_bytes_max=10 * MIB + number)),
        ],
    )
    def test_only_different_limits_raise(self, run: Run, config: Callable[[int], kv.Config]) -> None:
        run(lambda: (kv.start("jobs"), kv.start("jobs", config=config(100))), config=config(100))
        with pytest.raises(kv.ConfigError, match=r"_max: given \d+, running \d+"):
            run(lambda: kv.start("jobs", config=config(200)), config=config(100))
        with pytest.raises(kv.ConfigError, match="every start"):
            run(lambda: [kv.start("jobs", config=config(number)) for number in (100, 200)])


@pytest.mark.parametrize("snapshot_log_bytes", [256, MIB])
def test_members_that_replay_or_restore_change_their_limits_at_the_same_entry(snapshot_log_bytes: int) -> None:
    def code() -> None:
        config = kv.Config(limits=kv.Limits(value_bytes_max=100), sessions=SessionLimits(sessions_max=7))
        with pytest.raises(kv.errors.SizeLimitExceeded):
            kv.start("jobs", config=config).append("old", b"!")

    with raft_actors.simulate(config=RaftConfig(snapshot_log_bytes=snapshot_log_bytes)) as sim:
        store = sim.connect(timeout_s=None)
        sim.faults.kill(absent := sim.faults.pick("follower"), stay_down=True)
        store.put("old", bytes(1000))
        sim.gather(sim.task(code))
        sim.faults.kill(*{0, 1, 2} - {absent})
        sim.faults.restart(absent)
        store.put("new", 1)
        sim.sleep(10)
        appliers: list[Any] = [member.applier for member in sim._world.members.values()]
        assert len({b"".join(each.machine.snapshot()) for each in appliers}) == 1
        assert [(each.machine.limits.value_bytes_max, each._sessions.limits.sessions_max) for each in appliers] == [
            (100, 7)
        ] * 3
        assert store.get("old") == bytes(1000)


class OtherBank(CorrectBank):
    pass


class TestOwnClass:
    @pytest.mark.parametrize(("runs", "said"), [(OtherBank, "the class OtherBank"), (None, "the key-value store")])
    def test_another_class_raises(self, runs: type | None, said: str) -> None:
        with pytest.raises(kv.ConfigError, match=f"runs {said}, .* pass state_machine=CorrectBank"):
            in_a_task(lambda: raft_actors.start("bank", CorrectBank), state_machine=runs)

    def test_the_key_value_store_is_another_class(self) -> None:
        with pytest.raises(kv.ConfigError, match="leave state_machine out"):
            in_a_task(lambda: kv.start("bank"), state_machine=CorrectBank)

    def test_an_invalid_option_raises(self) -> None:
        with pytest.raises(kv.ConfigError, match="members=99"):
            in_a_task(lambda: raft_actors.start("bank", CorrectBank, members=99), state_machine=CorrectBank)

    def test_the_limits_of_sessions_apply(self) -> None:
        def code() -> None:
            raft_actors.start("bank", CorrectBank, members=5, sessions=SessionLimits(idle_ms_max=60_000))

        with raft_actors.simulate(members=1, state_machine=CorrectBank) as sim:
            sim.gather(sim.task(code))
            applier: Any = sim._world.members[0].applier
            assert applier._sessions.limits.idle_ms_max == 60_000
