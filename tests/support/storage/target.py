"""`Decoder`: describes one target of the campaign `fuzz`, with its valid samples and allowed errors."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeAlias

from tests.support import error_cases

Encode: TypeAlias = Callable[[Any], bytes | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Decoder:
    """A function from bytes to a value, and its contract."""

    name: str
    decode: Callable[[bytes], Any]
    samples: tuple[bytes, ...]
    """Valid inputs, which the fuzzer mutates."""
    errors: tuple[error_cases.Expected, ...] = ()
    """What it may raise, and nothing else."""
    encode: Encode | None = None
    """The inverse of `decode`. Returns None for a value that the product never writes."""
    exact: bool = False
    """Every value has one form: what is accepted encodes to the very same bytes."""
    seal: Callable[[bytes], bytes] | None = None
    """Recomputes the checksums, so that a mutation gets past them."""
