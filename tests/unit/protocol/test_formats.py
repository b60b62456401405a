"""The encoding of an application's messages and settings: round trips, and `Malformed` for invalid input.

The *application* is the actor that runs a member's state machine; it exchanges messages with its Raft peer and with
clients. The last tests cover `create_machine`, which builds a state machine from those settings.
"""

from __future__ import annotations

import pickle
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.core.entries import Command, Configuration, Entry, Noop
from raft_actors.core.types import EntryId, LogIndex, Term
from raft_actors.errors import ConfigError
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import Apply, Read, Started
from raft_actors.protocol.client_messages import ANSWER
from raft_actors.protocol.codec import ITEMS_MAX, Codec, Malformed
from raft_actors.server.machine import create_machine
from raft_actors.server.settings import ApplicationSettings, SessionLimits, decode_settings, encode_settings
from tests.support.server.builders import EPOCH, Journal
from tests.support.server.messages import MESSAGES
from tests.support.strategies import CHARACTERS

anything = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.binary(max_size=20)
    | st.text(CHARACTERS, max_size=5),
    lambda inner: st.lists(inner, max_size=6) | st.dictionaries(st.text(CHARACTERS, max_size=3), inner, max_size=2),
    max_leaves=12,
)


class TestEveryMessage:
    @pytest.mark.parametrize(("codec", "message"), MESSAGES, ids=lambda given: type(given).__name__)
    def test_every_message_round_trips(self, codec: Codec[Any], message: Any) -> None:
        assert codec.decode(codec.encode(message)) == message

    @pytest.mark.parametrize(("codec", "message"), MESSAGES, ids=lambda given: type(given).__name__)
    def test_a_truncated_or_extended_message_is_malformed(self, codec: Codec[Any], message: Any) -> None:
        encoded = codec.encode(message)
        for wrong in [*(encoded[:length] for length in range(len(encoded))), encoded + b"\x00"]:
            with pytest.raises(Malformed):
                codec.decode(wrong)

    @pytest.mark.long
    @pytest.mark.parametrize("codec", {id(codec): codec for codec, _ in MESSAGES}.values(), ids=lambda _: "codec")
    @settings(max_examples=20)
    @given(anything)
    def test_random_input_decodes_or_raises_malformed(self, codec: Codec[Any], value: Any) -> None:
        data = codec.encode(next(message for of, message in MESSAGES if of is codec))[:1] + msgpack.packb(value)
        try:
            message = codec.decode(data)
        except Malformed:
            return
        assert codec.decode(codec.encode(message)) == message

    def test_another_version_is_malformed(self) -> None:
        encoded = application_messages.READ.encode(Read())
        with pytest.raises(Malformed, match=f"version {application_messages.EXCHANGE_VERSION}"):
            application_messages.READ.decode(b"\x01" + encoded[1:])

    def test_a_pickle_is_malformed(self) -> None:
        with pytest.raises(Malformed):
            application_messages.READ.decode(pickle.dumps(Read()))

    @pytest.mark.parametrize("value", [["x"], [-1, 1], [2**63, 1], [1.0, 1], [True, 1], [None, 1], [1, 1, 1], {}, 7])
    def test_a_field_of_the_wrong_type_is_malformed(self, value: Any) -> None:
        started: Codec[Started] = Codec(Started, version=1)
        with pytest.raises(Malformed):
            started.decode(b"\x01" + msgpack.packb(value))

    @pytest.mark.parametrize("tag", [-1, 11, "0", None, True])
    def test_an_unknown_kind_is_malformed(self, tag: Any) -> None:
        with pytest.raises(Malformed):
            ANSWER.decode(b"\x02" + msgpack.packb([tag]))

    def test_too_many_items_are_malformed(self) -> None:
        many: Codec[tuple[Read, ...]] = Codec(tuple[Read, ...], version=1)
        assert many.decode(b"\x01" + msgpack.packb([[]] * ITEMS_MAX)) == (Read(),) * ITEMS_MAX
        with pytest.raises(Malformed, match="not msgpack"):
            many.decode(b"\x01" + msgpack.packb([[]] * (ITEMS_MAX + 1)))

    def test_very_deep_nesting_is_malformed(self) -> None:
        with pytest.raises(Malformed):
            ANSWER.decode(b"\x02" + b"\x91" * 100_000)

    def test_the_error_does_not_quote_values(self) -> None:
        with pytest.raises(Malformed) as rejected:
            application_messages.READ.decode(application_messages.READ.encode(Read())[:1] + msgpack.packb(["secret"]))
        assert "secret" not in str(rejected.value)


class TestAnApplyCall:
    """Its entries have the same encoding as on disk (docs/internals/formats.md)."""

    ENTRIES = (
        Entry(id=EntryId(Term(2), LogIndex(8)), payload=Command(data=b"abc"), stamp_ms=5),
        Entry(id=EntryId(Term(2), LogIndex(9)), payload=Noop(), stamp_ms=6),
        Entry(id=EntryId(Term(3), LogIndex(10)), payload=Configuration(members=()), stamp_ms=7),
    )
    CALL = b"".join(application_messages.encode_apply(EPOCH, LogIndex(8), ENTRIES, {LogIndex(8): 41}))

    def test_entries_and_proposal_numbers_round_trip(self) -> None:
        assert application_messages.decode_apply(self.CALL) == Apply(
            epoch=EPOCH, first_index=LogIndex(8), entries=self.ENTRIES, proposals={LogIndex(8): 41}
        )

    def test_the_call_begins_with_version_epoch_and_first_index(self) -> None:
        assert self.CALL.hex().startswith("04" + EPOCH.hex() + "0800000000000000" + "03000000" + "01000000")

    def test_a_call_may_have_no_entries(self) -> None:
        probe = b"".join(application_messages.encode_apply(EPOCH, LogIndex(8), [], {}))
        assert application_messages.decode_apply(probe) == Apply(epoch=EPOCH, first_index=LogIndex(8), entries=())

    def test_a_truncated_extended_or_other_version_call_is_malformed(self) -> None:
        cut = [self.CALL[:length] for length in range(len(self.CALL))]
        for wrong in (*cut, self.CALL + b"\x00", b"\x01" + self.CALL[1:]):
            with pytest.raises(Malformed):
                application_messages.decode_apply(wrong)


class TestSettings:
    def test_golden_bytes(self) -> None:
        settings_bytes = encode_settings(ApplicationSettings(sessions=SessionLimits(), machine=b"m"))
        assert settings_bytes.hex() == "039294cd8000ce00800000ce000186a0ce0036ee80c4016d"

    def test_settings_round_trip(self) -> None:
        given_settings = ApplicationSettings(sessions=SessionLimits(commands_max=5), machine=b"limits")
        assert decode_settings(encode_settings(given_settings)) == given_settings

    def test_settings_with_a_limit_of_zero_are_rejected(self) -> None:
        with pytest.raises(ConfigError, match="commands_max"):
            decode_settings(b"\x03" + msgpack.packb([[0, 1, 1, 1], b""]))


class TestCreateMachine:
    def test_a_class_takes_no_arguments(self) -> None:
        assert isinstance(create_machine(Journal, b"settings"), Journal)

    def test_a_factory_takes_the_settings(self) -> None:
        class Configured(Journal):
            def __init__(self, settings_bytes: bytes) -> None:
                super().__init__()
                self.settings_bytes = settings_bytes

        def make(settings_bytes: bytes) -> Configured:
            return Configured(settings_bytes)

        machine = create_machine(make, b"settings")
        assert isinstance(machine, Configured)
        assert machine.settings_bytes == b"settings"

    def test_missing_methods_are_named(self) -> None:
        class Half:
            def apply(self, index: int, command: bytes) -> bytes:
                return b""

        with pytest.raises(ConfigError, match="query, snapshot, restore"):
            create_machine(Half, b"")  # type: ignore[arg-type]
