"""The error classes: their `outcome` and `retryable`, and that they survive pickling, Ray's wrapper and encoding."""

from __future__ import annotations

import inspect
import pickle

import pytest

import raft_actors
from raft_actors import kv
from raft_actors.kv import errors
from raft_actors.kv.errors import LEASE_TTL_INVALID, RATE_EXCEEDED, TYPE_MISMATCH, VERSION_MISMATCH, AnswerMalformed
from raft_actors.kv.protocol.encoded import pack
from raft_actors.kv.protocol.results import REJECTION_CODES, decode_version, encode_number, encode_rejection
from tests.support.kv.error_contract import ErrorContract, attributes

EXPORTED = [getattr(each, name) for each in (raft_actors, kv.errors) for name in each.__all__]
ALL = list(dict.fromkeys(each for each in EXPORTED if inspect.isclass(each) and issubclass(each, Exception)))
REJECTIONS = [each for each in vars(errors).values() if isinstance(each, errors.Rejection)]


def test_the_packages_share_one_base_class() -> None:
    assert kv.RaftActorsError is raft_actors.RaftActorsError


@pytest.mark.parametrize("cls", ALL, ids=lambda cls: cls.__name__)
class TestEveryError(ErrorContract):
    pass


class TestRejectionsTravelInResults:
    def test_every_rejection_has_one_code(self) -> None:
        assert len(REJECTION_CODES) == len(REJECTIONS)
        assert REJECTION_CODES.keys() <= set(range(1, 256))
        assert set(REJECTION_CODES.values()) == set(REJECTIONS)
        assert len({each.code for each in REJECTIONS}) == len(REJECTIONS)

    @pytest.mark.parametrize("rejection", REJECTIONS, ids=lambda each: each.code)
    def test_an_encoded_rejection_is_raised_unchanged(
        self, rejection: errors.Rejection[kv.errors.OperationRejected]
    ) -> None:
        error = rejection.of(**{name: number for number, name in enumerate(rejection.detail_names, 1)})
        assert isinstance(error, kv.errors.OperationRejected)
        assert attributes(pickle.loads(pickle.dumps(error))) == attributes(error)
        with pytest.raises(rejection.error) as caught:
            decode_version(encode_rejection(error))
        assert (str(caught.value), caught.value.details) == (str(error), error.details)
        assert caught.value.outcome == "not_done"

    def test_messages_give_durations_in_seconds(self) -> None:
        ttl = LEASE_TTL_INVALID.of(ttl_ms=1_500, ttl_ms_min=5_000, ttl_ms_max=86_400_000)
        assert "ttl_s=1.5 is outside the allowed range for a lease: pass a ttl_s from 5 to 86400 seconds" in str(ttl)
        assert "after 2.5 s:" in str(RATE_EXCEEDED.of(wait_ms=2_500))

    def test_details_are_attributes(self) -> None:
        assert VERSION_MISMATCH.of(current=7, expected=5).current == 7
        assert TYPE_MISMATCH.of(stored="missing", given="str").stored == "missing"

    @pytest.mark.parametrize(
        "result",
        [
            b"",
            b"\xff",
            pack(),
            pack(None),
            pack(99),
            pack(True, 1),
            pack("0", 1),
            pack(5, 1),
            pack(5, 1, 2, 3),
            pack(5, 1, b"x"),
            pack(0),
            pack(0, 0),
            pack(0, -1),
            pack(0, b"1"),
            encode_number(1)[:-1],
            encode_number(1) + b"\x00",
        ],
    )
    def test_a_malformed_answer_leaves_the_outcome_unknown(self, result: bytes) -> None:
        with pytest.raises(AnswerMalformed) as caught:
            decode_version(result)
        assert caught.value.outcome == "unknown"
