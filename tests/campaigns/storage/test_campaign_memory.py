"""The storage campaigns limit the memory that one call allocates, and the virtual memory of their process."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.campaigns.outcome import ROOT
from tests.support.storage.found import Found
from tests.support.storage.memory import measured, tracing

MIB = 1 << 20


class TestMemory:
    def test_a_peak_is_detected_after_the_memory_is_freed(self) -> None:
        with pytest.raises(Found, match="too much memory"):
            measured(lambda: len(bytearray(65 * MIB)), True)
        assert measured(lambda: len(bytearray(60 * MIB)), True) == 60 * MIB

    def test_memory_allocated_before_the_call_does_not_count(self) -> None:
        with tracing():
            kept = bytearray(60 * MIB)
            assert measured(lambda: len(bytearray(60 * MIB)), True) == len(kept)
            with pytest.raises(Found, match="too much memory"):
                measured(lambda: len(bytearray(65 * MIB)), True)

    def test_an_allocation_beyond_the_address_space_limit_fails(self) -> None:
        script = (
            "from tests.support.storage.memory import *\n"
            "limit_address_space()\n"
            "limit_address_space()\n"
            "try:\n    bytearray(ADDRESS_SPACE_BYTES + 2**23)\n"  # the process may have freed a few pages meanwhile
            "except MemoryError:\n    print('no more')\n"
        )
        ended = subprocess.run(
            [sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, timeout=60, check=True
        )
        assert ended.stdout == "no more\n"
