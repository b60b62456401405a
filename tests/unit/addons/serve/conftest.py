"""Fixtures for Ray Serve tasks: `app` is a task queue on the in-memory `kv_store`, and `apps(...)` makes others."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.serve import consumer, processing
from tests.support.addons.tasks import App
from tests.support.kv.waiters import LONG_S
from tests.support.process_threads import end_the_loop_of_blocking_calls


@pytest.fixture(autouse=True)
def no_loop_is_left() -> Iterator[None]:
    yield
    end_the_loop_of_blocking_calls()


@pytest.fixture
def apps(kv_store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., App]]:
    monkeypatch.setattr(processing, "POLL_S", 0.005)
    monkeypatch.setattr(processing, "PAUSE_S", (0.005, 0.005))
    monkeypatch.setattr(consumer, "REPORT_S", 0.005)
    monkeypatch.setattr(consumer, "FAREWELL_S", LONG_S)
    with ExitStack() as opened:

        def make(**config: Any) -> App:
            letters = {"failed_task_queue_name": "failed", "unprocessable_task_queue_name": "bad"}
            return opened.enter_context(closing(App(kv_store, **letters | config)))

        yield make


@pytest.fixture
def app(apps: Callable[..., App]) -> App:
    return apps()
