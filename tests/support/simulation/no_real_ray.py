"""Lets a test without a cluster call the real `ray.init` in a simulation, and still makes sure that no Ray starts."""

from __future__ import annotations

import pytest
from ray._private import services, worker


def allow_ray_init(monkeypatch: pytest.MonkeyPatch) -> None:
    """conftest.py replaces `ray.init`, which would hide what the simulation does with that call."""

    def start_process(*_: object, **__: object) -> None:
        pytest.fail("a real Ray would start")

    monkeypatch.setattr("ray.init", worker.init)
    monkeypatch.setattr(services, "start_ray_process", start_process)
