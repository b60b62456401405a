"""What happens just before Ray disconnects. tests/integration/addons/test_durable_restarts.py has real drivers."""

from __future__ import annotations

import threading
import time
import weakref
from unittest import mock

import pytest
import ray

from raft_actors.addons.durable_actors.process import kept_arguments
from raft_actors.errors import UnsupportedEnvironment
from raft_actors.faults.model import wire
from raft_actors.network import actors, disconnecting
from tests.support.kv.waiters import until


def test_a_shutdown_drops_the_kept_arguments_hides_the_connection_and_waits_for_its_users(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(actors, "_connection", lambda: "a connection")
    monkeypatch.setitem(kept_arguments._KEPT, "an actor", mock.Mock())
    actors.guard_ray_shutdown()
    shutdown = threading.Thread(target=ray._private.worker.disconnect)
    with mock.patch.object(ray._private.worker.global_worker, "set_is_connected") as disconnect:
        with disconnecting.IN_USE:
            shutdown.start()
            until(lambda: actors.connection() is None)
            assert (kept_arguments._KEPT, disconnect.called) == ({}, False)
        shutdown.join()
    assert (disconnect.called, actors.connection()) == (True, "a connection")


@pytest.mark.parametrize("end", ["shutdown", "fork", "exit", "unnoticed shutdown"])
def test_a_confirmed_connection_is_not_current_after_its_end(monkeypatch: pytest.MonkeyPatch, end: str) -> None:
    """Otherwise a blocking call would still reach the old cluster's store through its socket."""
    ask = mock.Mock(return_value="first")
    monkeypatch.setattr(actors, "_connection", ask)
    monkeypatch.setattr(actors, "_confirmed", None)
    monkeypatch.setattr(actors, "guard_ray_shutdown", lambda: end != "unnoticed shutdown")
    assert [actors.is_current("first"), actors.is_current("first")] == [True, True]
    assert ask.call_count == (2 if end == "unnoticed shutdown" else 1)
    assert not actors.is_current("another")
    if end == "shutdown":
        with disconnecting.around_disconnect():
            assert not actors.is_current("first")
    monkeypatch.setattr(actors, "_is_forked_from_ray", end == "fork")
    monkeypatch.setattr(actors, "has_left_ray", lambda: end == "exit")
    ask.return_value = None
    assert not actors.is_current("first")


def test_a_shutdown_waits_for_a_public_call_and_rejects_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the call's next step would make Ray start a new cluster."""
    monkeypatch.setattr(actors, "_connection", lambda: "a connection")
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    disconnect = mock.Mock()
    shutdown = threading.Thread(target=disconnecting.around_disconnect()(disconnect))
    with actors.head_timeout():
        shutdown.start()
        until(lambda: disconnect.called or disconnecting.IS_DISCONNECTING.is_set())
        with pytest.raises(UnsupportedEnvironment, match="shutting down"):
            actors.require_ray()
        assert not disconnect.called
    shutdown.join()
    assert disconnect.called


def test_a_thread_that_hangs_in_ray_does_not_hold_the_shutdown_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disconnecting, "WAIT_S", 0.01)
    disconnect = mock.Mock()
    shutdown = threading.Thread(target=disconnecting.around_disconnect()(disconnect))
    with disconnecting.IN_USE:
        shutdown.start()
        shutdown.join()
    assert disconnect.called


def test_a_shutdown_in_a_signal_handler_does_not_wait_for_its_own_thread() -> None:
    with mock.patch.object(disconnecting, "time", wraps=time) as clock, disconnecting.IN_USE:
        disconnecting.around_disconnect()(clock.sleep.assert_not_called)()


def test_the_error_of_an_interrupted_call_keeps_no_references() -> None:
    references = []

    def call() -> None:
        reference = {"stands for an ObjectRef"}
        references.append(weakref.ref(reference))
        raise ValueError("interrupted")

    with disconnecting.around_disconnect(), pytest.raises(ValueError, match="interrupted") as raised:
        disconnecting.IN_USE(call)()
    assert raised.value.__traceback__ is not None
    assert references[0]() is None


def test_a_hook_that_fails_stops_neither_the_others_nor_the_shutdown(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    hooks = [mock.Mock(side_effect=TypeError("a recorded row cannot be pickled")), mock.Mock()]
    monkeypatch.setattr(disconnecting, "_HOOKS", hooks)
    monkeypatch.setattr(disconnecting, "_LAST_HOOKS", [])
    with disconnecting.around_disconnect():
        assert hooks[1].called
    assert "cannot be pickled" in caplog.text


def test_the_counts_of_faults_leave_after_a_hook_that_is_added_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """A program may import `faults` before the client, whose hook finishes the last writes."""
    process = mock.Mock(**{"leave.return_value": []})
    monkeypatch.setitem(wire._SUBSCRIBERS, "a process", process)
    monkeypatch.setattr(disconnecting, "_HOOKS", [*disconnecting._HOOKS])
    disconnecting.before_disconnect(process.finish_writes)
    disconnecting.run_hooks()
    assert process.mock_calls == [mock.call.finish_writes(), mock.call.leave()]
