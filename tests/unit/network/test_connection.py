"""The checks of a process's connection to Ray, and the lookup of members by actor name. Ray's functions are patched."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import ray.util.client

from raft_actors import UnsupportedEnvironment, kv
from raft_actors.kv.cli import demo_setup
from raft_actors.kv.testing.on_ray import connected_ray
from raft_actors.network import actors
from raft_actors.network.actors import members_with


@pytest.mark.parametrize("call", [kv.start, kv.connect, kv.status, kv.shutdown], ids=lambda call: call.__name__)
def test_calls_without_ray_init_raise_a_clear_error(call: Any) -> None:
    with pytest.raises(UnsupportedEnvironment, match=r"call ray.init\(\)"):
        call("jobs")


def test_a_process_that_leaves_ray_client_gets_a_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """The runtime context that Ray returns under Ray Client must not be cached."""
    own = SimpleNamespace(get_session_name=lambda: "session", get_worker_id=lambda: "id")
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    with monkeypatch.context() as behind:
        behind.setattr(ray.util.client.ray, "is_connected", lambda: True)
        behind.setattr(ray, "get_runtime_context", object)
        with pytest.raises(UnsupportedEnvironment, match="through Ray Client"):
            kv.Client("jobs").get("k")
        assert actors.connection() is None
    monkeypatch.setattr(ray, "get_runtime_context", lambda: own)
    assert actors.connection() == "session id"


def test_an_actor_in_a_users_namespace_is_not_taken_for_a_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its name may equal a member's, and a client would then look for that member forever."""
    names = {"raft:g:server:0": "raft_actors", "raft:g:peer:1": "raft_actors", "raft:g:server:2": "a user's"}
    listed = [{"name": name, "namespace": namespace} for name, namespace in names.items()]
    monkeypatch.setattr(ray.util, "list_named_actors", lambda all_namespaces: listed)
    assert members_with("g", "server") == {0}
    assert members_with("g", "server", "peer") == {0, 1}
    assert members_with("other", "server", "peer") == set()


@pytest.mark.parametrize("call", [kv.connect, kv.status, kv.shutdown], ids=lambda call: call.__name__)
def test_an_unknown_store_names_the_only_running_one(call: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    names = ["raft:jobs:keeper", "raft:jobs:peer:0"]
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray, "get_actor", Mock(side_effect=ValueError))
    monkeypatch.setattr(actors, "connection", lambda: None)
    monkeypatch.setattr(actors, "actor_names", lambda: names)
    monkeypatch.setattr("raft_actors.network.ray_internals.read_from_head", lambda key: None)
    with pytest.raises(kv.errors.UnknownStore, match=r"no store 'default' runs.*the store 'jobs' does.*--name jobs\)"):
        call()
    names.append("raft:other:keeper")
    with pytest.raises(kv.errors.UnknownStore, match="raft-kv list"):
        call()


def test_a_local_ray_in_a_job_does_not_get_the_jobs_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    variable, seen = "RAY_JOB_CONFIG_JSON_ENV_VAR", []
    monkeypatch.setenv(variable, "{}")
    monkeypatch.setattr(ray, "init", lambda **_: seen.append(os.environ.get(variable)))
    monkeypatch.setattr(ray, "shutdown", Mock())
    monkeypatch.setattr(demo_setup, "create_token_quietly", Mock())
    with connected_ray(), demo_setup.ray_running(None):
        assert (seen, os.environ[variable]) == ([None, None], "{}")
