"""Fuzzes every decoder: it must return a value or raise its declared error, and use little memory.

An input is a valid sample with up to eight mutations, such as flipped bits, boundary numbers, removed or repeated
parts, huge declared lengths and deep nesting. Where there is a checksum, half of the inputs get a recomputed one.

An accepted value must round-trip through its encoder, and to the identical bytes if the encoding is canonical.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeAlias

from tests.campaigns.storage.decoders import DECODERS
from tests.support import error_cases
from tests.support.campaigns import Finding, UnitResult
from tests.support.storage.found import Found, expect, trace
from tests.support.storage.memory import measured, tracing
from tests.support.storage.target import Decoder

INPUTS_PER_UNIT: Final = 2_000
"""The inputs for all decoders together, which take about a second."""

CHANGES_MAX: Final = 8
INPUT_BYTES_MAX: Final = 64 * 1024
SHOWN_BYTES_MAX: Final = 600
"""How much of an input a finding shows."""

BORDERS: Final = tuple(
    sorted({number + near for bits in (0, 7, 8, 15, 16, 31, 32, 63, 64) for number in (1 << bits,) for near in (-1, 0)})
)
"""Numbers at which a field, a sign or a length ends."""

Change: TypeAlias = Callable[[random.Random, bytearray], None]


# -- changes ------------------------------------------------------------------------------------------------------


def _flip(rng: random.Random, data: bytearray) -> None:
    if data:
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)


def _set(rng: random.Random, data: bytearray) -> None:
    if data:
        data[rng.randrange(len(data))] = rng.choice((0, 1, 0x7F, 0x80, 0xC0, 0xFF, rng.randrange(256)))


def _border(rng: random.Random, data: bytearray) -> None:
    """Overwrites 1 to 8 bytes with a boundary value, in either byte order."""
    size = rng.choice((1, 2, 4, 8))
    if len(data) >= size:
        at = rng.randrange(len(data) - size + 1)
        number = rng.choice(BORDERS) & ((1 << 8 * size) - 1)
        data[at : at + size] = number.to_bytes(size, rng.choice(("little", "big")))


def _step(rng: random.Random, data: bytearray) -> None:
    """A number becomes one more or one less."""
    if data:
        at = rng.randrange(len(data))
        data[at] = (data[at] + rng.choice((-1, 1))) & 0xFF


def _cut(rng: random.Random, data: bytearray) -> None:
    del data[rng.randrange(len(data) + 1) :]


def _part(rng: random.Random, data: bytearray) -> tuple[int, int]:
    at = rng.randrange(len(data) + 1)
    return at, min(len(data), at + rng.choice((1, 2, 4, 8, 28, rng.randrange(1, 200))))


def _remove(rng: random.Random, data: bytearray) -> None:
    at, end = _part(rng, data)
    del data[at:end]


def _repeat(rng: random.Random, data: bytearray) -> None:
    at, end = _part(rng, data)
    to = rng.randrange(len(data) + 1)
    data[to:to] = data[at:end] * rng.choice((1, 1, 2, 300))


def _insert(rng: random.Random, data: bytearray) -> None:
    at = rng.randrange(len(data) + 1)
    data[at:at] = rng.randbytes(rng.choice((1, 2, 4, 8, 100)))


def _announce(rng: random.Random, data: bytearray) -> None:
    """Inserts msgpack headers that declare many elements, possibly nested."""
    word = rng.choice((b"\xdd", b"\xdc", b"\xdf", b"\xde", b"\xc6", b"\xdb", b"\xc9", b"\x91", b"\x81", b"\xc7"))
    width = {0xDD: 4, 0xDF: 4, 0xC6: 4, 0xDB: 4, 0xC9: 4, 0xDC: 2, 0xDE: 2, 0xC7: 1}.get(word[0], 0)
    count = rng.choice((len(data), 65_535, 65_536, 20_000, 1 << 20, (1 << 32) - 1)) & ((1 << 8 * width) - 1)
    at = rng.choice((0, 1, rng.randrange(len(data) + 1)))
    lie = (word + count.to_bytes(width, "big")) * rng.choice((1, 1, 3, 500, 1_020, 1_030))
    data[at:at] = lie
    if rng.random() < 0.3:
        data += b"\xc0" * rng.choice((100, 20_000))  # elements enough for some of what was announced


CHANGES: Final[tuple[Change, ...]] = (
    _flip, _flip, _set, _border, _border, _step, _cut, _remove, _repeat, _insert, _announce,
)  # fmt: skip


def changed(rng: random.Random, decoder: Decoder) -> bytes:
    """Returns a mutated input."""
    data = bytearray(rng.choice(decoder.samples))
    kind = rng.random()
    if kind < 0.03:
        data = bytearray(rng.randbytes(rng.choice((0, 1, 2, 10, 100, 1_000))))
    elif kind < 0.10:  # the head of one, the tail of another
        other = rng.choice(rng.choice(DECODERS).samples if kind < 0.05 else decoder.samples)
        data[rng.randrange(len(data) + 1) :] = other[rng.randrange(len(other) + 1) :]
    for _ in range(rng.choice((1, 1, 1, 2, 3, CHANGES_MAX))):
        rng.choice(CHANGES)(rng, data)
    del data[INPUT_BYTES_MAX:]
    if decoder.seal is not None and rng.random() < 0.5:
        return decoder.seal(bytes(data))
    return bytes(data)


# -- what is judged -----------------------------------------------------------------------------------------------


def judge(decoder: Decoder, data: bytes) -> str:
    """Decodes within the memory limit, and returns a label for the result. Raises `Found`."""
    rejected = False
    try:
        value = measured(partial(decoder.decode, data), True)
    except Found:
        raise
    except Exception as failure:
        if not error_cases.is_one_of(failure, decoder.errors):
            raise Found("not the declared error", trace(failure)) from failure
        rejected = True
    if rejected:
        return "rejected"
    if decoder.encode is None:
        return "accepted"
    try:
        again = decoder.encode(value)
    except Exception as failure:
        raise Found("accepted what cannot be encoded", trace(failure)) from failure
    if again is None:
        return "accepted, of a form that we never write"
    if decoder.exact:
        expect(again == data, "two forms of one value", f"encoded anew: {_shown(again)}")
        return "accepted, the same bytes"
    _expect_stable(decoder, again)
    return "accepted, survives the way"


def _expect_stable(decoder: Decoder, data: bytes) -> None:
    """What we encode is decoded to what encodes to the same: values may hold a NaN, so they are not compared."""
    assert decoder.encode is not None, "asked only where there is a way back"
    try:
        value: Any = decoder.decode(data)
        again = decoder.encode(value)
    except Exception as failure:
        raise Found("does not survive the way", trace(failure)) from failure
    expect(again == data, "does not survive the way", f"{_shown(data)}\nand then {_shown(again or b'')}")


def _shown(data: bytes) -> str:
    more = f"... ({len(data)} bytes)" if len(data) > SHOWN_BYTES_MAX else ""
    return data[:SHOWN_BYTES_MAX].hex() + more


# -- a unit -------------------------------------------------------------------------------------------------------


@tracing()
def run_unit(unit: int, *, inputs: int = INPUTS_PER_UNIT) -> UnitResult:
    """The good inputs as they are, then `inputs` changed ones, from the random generator of this unit."""
    rng = random.Random(unit)
    tally: Counter[str] = Counter()
    cases = [(decoder, sample) for decoder in DECODERS for sample in decoder.samples]
    for number in range(-len(cases), inputs):
        if number < 0:
            decoder, data = cases[number]
        else:
            decoder = DECODERS[number % len(DECODERS)]
            data = changed(rng, decoder)
        try:
            label = judge(decoder, data)
            good_rejected = number < 0 and decoder.exact and label == "rejected"
            expect(not good_rejected, "a good one is rejected", decoder.name)
        except Found as found:
            replay = f"python -m tests.campaigns.storage fuzz --first {unit} --count 1"
            text = f"{decoder.name}, input {number}: {_shown(data)}\n{found.text}"
            finding = Finding(rule=found.rule, text=text, replay=replay)
            return UnitResult(done=max(number + 1, 0), counters=tally, findings=(finding,))
        if number >= 0:
            tally[label] += 1
    return UnitResult(done=inputs, counters=tally)
