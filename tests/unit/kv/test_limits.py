"""`Limits`, the store's size limits: validation, the checks of keys and values, and their encoding as settings."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import asdict

import msgpack
import pytest

import raft_actors
from raft_actors.client.limits import ClientLimits
from raft_actors.config import MIB, RaftConfig
from raft_actors.errors import ConfigError, IncompatibleVersion
from raft_actors.kv.config import BATCH_BYTES_LARGEST, MACHINE_VERSION, Config, Limits, decode_settings, encode_settings
from raft_actors.kv.errors import InvalidArgument, SizeLimitExceeded
from raft_actors.kv.protocol.commands import encode_skip
from raft_actors.kv.server.machine import KVMachine
from raft_actors.server.settings import HostLimits
from tests.support import error_cases
from tests.support.client import world
from tests.support.server.builders import answers, attached_applier, attempt_at, submit


class TestValidation:
    def test_the_defaults_are_those_of_the_documentation(self) -> None:
        assert asdict(Limits()) == {
            "key_bytes_max": 65_536,
            "value_bytes_max": 1_048_576,
            "batch_bytes_max": 8_388_608,
            "lease_ttl_ms_min": 5_000,
            "state_bytes_max": 2**30,
            "machine_version": 7,
        }

    @pytest.mark.parametrize(
        "knobs",
        [
            {"key_bytes_max": 0},
            {"value_bytes_max": -1},
            {"value_bytes_max": True},
            {"value_bytes_max": 1.5},
            {"value_bytes_max": 32 * MIB + 1},
            {"value_bytes_max": 16 * MIB, "batch_bytes_max": 12 * MIB},
            {"batch_bytes_max": BATCH_BYTES_LARGEST + 1},
        ],
    )
    def test_invalid_limits_are_rejected(self, knobs: dict[str, int]) -> None:
        with pytest.raises(ConfigError, match="must"):
            Limits(**knobs)

    def test_the_largest_put_fits_the_largest_batch(self) -> None:
        Limits(key_bytes_max=10, value_bytes_max=20, batch_bytes_max=94)
        with pytest.raises(ConfigError):
            Limits(key_bytes_max=10, value_bytes_max=20, batch_bytes_max=93)

    @pytest.mark.parametrize("size_bytes", [8 * MIB, pytest.param(32 * MIB, marks=pytest.mark.long)])
    def test_one_setting_is_enough_for_larger_values(self, size_bytes: int) -> None:
        with raft_actors.simulate(config=Config(limits=Limits(value_bytes_max=size_bytes))) as sim:
            store = sim.connect()
            store.put("k" * 65_536, bytes(size_bytes))
            assert len(store.get("k" * 65_536)) == size_bytes
            with pytest.raises(SizeLimitExceeded):
                store.put("k", bytes(size_bytes + 1))

    def test_only_a_default_that_is_too_small_grows(self) -> None:
        config = Config(limits=Limits(value_bytes_max=7 * MIB))
        assert (config.limits.batch_bytes_max, config.raft) == (8 * MIB, RaftConfig())
        with pytest.raises(ConfigError, match="the largest batch can never be proposed"):
            Config(raft=RaftConfig(proposal_bytes_max=10 * MIB), limits=Limits(value_bytes_max=16 * MIB))

    @pytest.mark.parametrize(
        "knobs", [{"value_bytes_max": 16 * MIB}, {"value_bytes_max": 40 * MIB, "batch_bytes_max": 41 * MIB}]
    )
    def test_stored_limits_for_larger_values_open_unchanged(self, knobs: dict[str, int]) -> None:
        stored = asdict(Limits(**knobs))
        assert stored.items() >= knobs.items()
        assert asdict(Config(limits=decode_settings(msgpack.packb(stored))).limits) == stored

    @pytest.mark.parametrize("batch_bytes_max", [2_000, MIB, 2 * MIB])
    def test_every_batch_of_a_client_fits_in_the_smallest_log_entry(self, batch_bytes_max: int) -> None:
        """A client joins legal commands into one batch, and does not know how large an entry may be."""
        limits, joined = Limits(key_bytes_max=8, value_bytes_max=1_500, batch_bytes_max=batch_bytes_max), ClientLimits()

        def is_accepted(size_bytes: int) -> bool:
            try:
                Config(raft=RaftConfig(proposal_bytes_max=size_bytes), limits=limits)
            except ConfigError:
                return False
            return True

        smallest = bisect_left(range(4 * MIB), True, key=is_accepted)
        many = [joined.batch_bytes_max // joined.batch_count_max] * joined.batch_count_max
        for sizes in (many, [batch_bytes_max]):
            rig = world.Rig().connected()
            for size_bytes in sizes:
                rig.submit(bytes(size_bytes))
            rig.pump()
            _, batch = world.attempt_at(world.submits(rig)[0])
            assert len(batch.commands) == len(sizes)
            host = attached_applier(limits=HostLimits(proposal_bytes_max=smallest))
            submit(host, 1, attempt_at(batch))
            proposal = host.next_proposal(encode_skip(0, from_a_state=False))
            assert answers(host) == {}
            assert proposal is not None
            assert len(proposal.data) <= smallest


class TestChecks:
    limits = Limits(key_bytes_max=4, value_bytes_max=8, batch_bytes_max=100)

    @pytest.mark.parametrize("key", [b"a", "é".encode() * 2, b"abcd"])
    def test_keys_from_one_byte_to_the_limit_pass(self, key: bytes) -> None:
        self.limits.check_key(key)

    @pytest.mark.parametrize("key", [b"", b"\xff", b"\xed\xa0\x80", b"\xc0\xaf"])
    def test_a_key_must_be_valid_utf8(self, key: bytes) -> None:
        with error_cases.KEY_INVALID.raises():
            self.limits.check_key(key)

    def test_sizes_up_to_the_limit_pass_and_the_error_names_size_and_limit(self) -> None:
        self.limits.check_value(8)
        self.limits.check_batch(100)
        with pytest.raises(InvalidArgument, match="5 bytes of UTF-8 or more, the store allows 4"):
            self.limits.check_key(b"abcde")
        with pytest.raises(SizeLimitExceeded, match="9 bytes, the store allows 8"):
            self.limits.check_value(9)
        with pytest.raises(SizeLimitExceeded, match="101 bytes, the store allows 100"):
            self.limits.check_batch(101)


class TestSettings:
    def test_round_trip(self) -> None:
        limits = Limits(key_bytes_max=10, value_bytes_max=20, batch_bytes_max=300)
        assert decode_settings(encode_settings(limits)) == limits
        assert KVMachine.from_settings(encode_settings(limits)).limits == limits

    def test_golden_bytes(self) -> None:
        assert encode_settings(Limits(key_bytes_max=1, value_bytes_max=2, batch_bytes_max=99)) == (
            b"\x86\xadkey_bytes_max\x01\xafvalue_bytes_max\x02\xafbatch_bytes_max\x63"
            b"\xb0lease_ttl_ms_min\xcd\x13\x88\xafstate_bytes_max\xce\x40\0\0\0\xafmachine_version\x07"
        )

    def test_another_machine_version_is_rejected_before_its_unknown_fields(self) -> None:
        newer = msgpack.packb({"machine_version": MACHINE_VERSION + 1, "colour": "red"})
        with pytest.raises(IncompatibleVersion, match=f"machine version {MACHINE_VERSION + 1}") as caught:
            KVMachine.from_settings(newer)
        assert caught.value.group_version == MACHINE_VERSION + 1
        with pytest.raises(IncompatibleVersion):
            KVMachine(Limits(machine_version=MACHINE_VERSION - 1))

    @pytest.mark.parametrize(
        "settings",
        [
            b"",
            b"\xc1",
            msgpack.packb([1]),
            msgpack.packb({"machine_version": MACHINE_VERSION}),
            msgpack.packb({**asdict(Limits()), "colour": 1}),
            msgpack.packb({**asdict(Limits()), "key_bytes_max": "many"}),
            encode_settings(Limits())[:-1],
        ],
    )
    def test_invalid_settings_are_rejected(self, settings: bytes) -> None:
        with pytest.raises(ConfigError):
            decode_settings(settings)
