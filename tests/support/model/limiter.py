"""The reference model of a rate limiter, with which tests compare the store."""

from __future__ import annotations

import math
from fractions import Fraction
from typing import Any

from raft_actors.kv.errors import BURST_EXCEEDED, RATE_EXCEEDED, SETTING_MISSING, SETTINGS_DIFFER
from raft_actors.kv.protocol.names import Declared, Settings
from tests.support.model.base import Shared, differs, merged, reject_if


def _burst(settings: Settings) -> int:
    return int(settings.get("burst", math.ceil(settings["per_s"])))


class Limiter:
    """A token bucket. Once the bucket is full, only its explicitly configured settings are kept."""

    def __init__(self, shared: Shared) -> None:
        self.shared = shared
        self.configured: dict[str, Any] = {}
        self.settings: dict[str, Any] = {}
        self.tokens: Fraction | None = None
        """None: the bucket is full."""

    def take(self, count: int, declared: Declared) -> int:
        """Returns the tokens that are left."""
        settings = merged(self.settings, declared)
        reject_if({SETTINGS_DIFFER: differs(self.settings, declared), SETTING_MISSING: "per_s" not in settings})
        burst = Fraction(_burst(settings))
        tokens = burst if self.tokens is None else min(self.tokens, burst)
        reject_if({BURST_EXCEEDED: count > burst})
        reject_if({RATE_EXCEEDED: count > tokens})
        self.settings, self.tokens = settings, tokens - count
        self.shared.record("tokens taken", detail=count)
        return math.floor(self.tokens)

    def configure(self, changes: Settings) -> None:
        if self.tokens is not None:
            self.shared.record("rate changed while refilling")
        elif "per_s" in self.settings:
            self.tokens = Fraction(_burst(self.settings))  # a higher burst gives nothing extra
        self.configured |= changes
        self.settings |= changes
        if "per_s" in self.settings:
            burst = Fraction(_burst(self.settings))
            self.tokens = burst if self.tokens is None else min(self.tokens, burst)

    def forget(self) -> None:
        self.configured, self.settings, self.tokens = {}, {}, None

    def advance(self, elapsed_ms: int) -> None:
        if self.tokens is not None:
            self.tokens += Fraction(self.settings["per_s"]) * elapsed_ms / 1000
            if self.tokens >= _burst(self.settings):
                self.tokens, self.settings = None, dict(self.configured)
