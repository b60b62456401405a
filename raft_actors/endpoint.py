"""Ties a `kv.Client` or a `Group` to its store: gives it its sender, and pickles it for another process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raft_actors.backends import RAY, Precedence, StoreBackend, backend_of, claimant_of, name_on_ray
from raft_actors.client.discovery import check_running_version
from raft_actors.client.operation_rows import Records
from raft_actors.client.remote_recorder import find_recorder
from raft_actors.client.sender import GroupClient
from raft_actors.client.shared_client import SharedClient
from raft_actors.common.checks import unchecked
from raft_actors.common.clock import REAL, ClientRuntime
from raft_actors.network.actors import connection, head_timeout
from raft_actors.network.names import check_group


class Endpoint:
    """What a name meant when a client was created. Its creation contacts no other process."""

    def __init__(
        self,
        name: str,
        records: Records,
        runtime: ClientRuntime,
        make_client: Callable[[], GroupClient] | None,
        *,
        is_store: bool,
        faults: bool,
        likely_leader: int | None,
    ) -> None:
        """The arguments are those of `kv.Client`. Raises `ConfigError` for an invalid name, and like `backend_of`."""
        self.backend = RAY
        if make_client is None or runtime is REAL:  # a client with its own sender and clock needs no backend
            call = "kv.Client" if is_store else "raft_actors.Group"
            self.backend = backend_of(call, name if is_store and make_client is None else None)
            name = self.backend.name_of(check_group(name))
        self.name = name
        self.passes_on_recording = False
        """Whether the client's copies record although it cannot, because its process is outside the Ray cluster."""
        self._records, self._runtime = records, runtime
        self._hints = {"faults": faults, "likely_leader": likely_leader}
        if make_client is None:
            self.sender = self.backend.sender(name, records=records, has_user_class=not is_store, **self._hints)
        else:
            self.sender = SharedClient(name, make_client, sharing_key=None if runtime is REAL else runtime)
        self.sender.require_usable = self.backend.require_open

    def pickled(self, **options: Any) -> tuple[str, dict[str, Any], bool]:
        """Returns the arguments of `unpickled` for a client with these further options. Stored pickles contain them."""
        self.backend.require_open()  # the copy would find the next test's store by its name
        options |= {"label": self._records.label, **self._hints}
        return self.name, options, self._records.recorder.enabled or self.passes_on_recording

    def backend_for_shutdown(self) -> StoreBackend:
        """Returns the backend of `Group.shutdown`. For a simulated group in a task, that call is like `kv.shutdown`."""
        if self._runtime.is_simulated and claimant_of(None).precedence is Precedence.SIMULATED_TASK:
            return backend_of("raft_actors.shutdown")
        self._runtime.require_ray("the keeper, which shuts a store down")
        return backend_of("Group.shutdown")


def unpickled[T](kind: type[T], name: str, options: dict[str, Any], records: bool, *, is_store: bool) -> T:
    """Returns a client's copy. It records if the original did: a run that lacks its rows would be misjudged.

    Only such a copy contacts other processes. It raises `IncompatibleVersion` instead of joining another version's run.
    """
    if is_store and name_on_ray(name) != name:  # another store replaces the one that the options describe
        options, records = options | {"faults": False, "likely_leader": None}, False
    with head_timeout(options.get("connect_timeout_s")):
        client: Any = kind.__new__(kind)
        recorder = find_recorder(name, label=options.get("label"), check=check_running_version) if records else None
        # An earlier release accepted any options, and a state that holds such a client must still load.
        unchecked(type(client).__init__)(client, name, **options, record=recorder)
    client._endpoint.passes_on_recording = records and connection() is None
    return client  # type: ignore[no-any-return]
