"""Connects a command to a running Ray cluster. Probes the cluster first, so that a failure is reported quickly.

The probe checks the address, TLS and the authentication token. It sends a token only if `ray.init` would, and a
`raft-kv` command that connects through this module never starts a Ray cluster.

Without the probe, `ray.init` would retry a failed connection for half a minute or more, and print pages of output.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import click
import ray
from ray.exceptions import AuthenticationError, RayError

from raft_actors.common.system import require_supported_system
from raft_actors.errors import HeadUnreachable
from raft_actors.network import cli_internals
from raft_actors.network.actors import actor_names, head_timeout
from raft_actors.network.head import SILENCE_S_MIN
from raft_actors.network.names import NAMESPACE, shell_words

PROBE_S: Final = 5.0
"""Seconds that a Ray head may take to accept a connection, and again to send its first frame."""
HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
"""The first bytes that a gRPC client sends (RFC 9113, 3.4): the preface and an empty SETTINGS frame."""
FRAME_HEADER_BYTES: Final = 9
SETTINGS: Final = 4
"""Type of the frame with which every server of HTTP/2 begins, at offset 3."""
SERVICE_ACCOUNT_TOKEN: Final = Path("/var/run/secrets/ray.io/serviceaccount/token")
"""Where Kubernetes puts the token of the pod's service account for Ray."""
START_ONE: Final = "Start a cluster with `ray start --head`, or give the --address of a running one"


class NoRay(click.ClickException):
    """No Ray cluster can be reached. The message names the address that was tried, and says what to do."""


def connect_to_ray(address: str, timeout_s: float | None = None) -> None:
    """Connects to the cluster at `address`. "auto" means $RAY_ADDRESS, or else the cluster on this machine.

    `timeout_s` is how long the head may take to respond, `PROBE_S` by default. Raises `NoRay`; never starts a cluster.
    """
    require_supported_system()
    probe_s = PROBE_S if timeout_s is None else max(timeout_s, SILENCE_S_MIN)
    from_environment = os.environ.get("RAY_ADDRESS", "") if address == "auto" else ""
    requested = from_environment or address
    label = f"{requested!r}" + (" ($RAY_ADDRESS)" if from_environment else "")
    if requested == "local" or "://" in requested:
        raise NoRay(
            f"{label} is not the address of a running cluster. Give --address HOST:PORT, as printed by `ray start "
            "--head`. raft-kv cannot use Ray Client (ray://)."
        )
    head_address = _on_this_machine(probe_s) if requested == "auto" else requested
    if head_address is not None:  # None: only `ray.init` can find the head, so it is not probed
        if requested == "auto":
            label = f"{head_address!r} (on this machine)"
        _require_grpc(head_address, label, probe_s)
        _require_access(head_address, label, probe_s)
    try:
        ray.init(address=requested, namespace=NAMESPACE, log_to_driver=False, logging_level=logging.WARNING)
    except (OSError, RuntimeError, ValueError, RayError) as failure:
        raise NoRay(f"Cannot connect to the Ray cluster at {label}: {_cause(failure)}") from failure


def disconnect_from_ray() -> None:
    """Disconnects from the cluster, unless the head does not respond. main.py then ends the process."""
    with suppress(HeadUnreachable):
        with head_timeout(silence_s=SILENCE_S_MIN):
            actor_names()  # only a test of whether the head responds
        ray.shutdown()


def create_token_quietly() -> None:
    """Creates the token that a new local Ray needs, if it is missing. `ray.init` would too, and log a line about it.

    Raises `NoRay` if the token cannot be saved.
    """
    # `find` warns if Ray lacks the function. Call it here, because the block below would hide that warning.
    if not sends_token(os.environ) or cli_internals.TOKEN_SETUP.find() is None:
        return
    try:
        with _ray_is_silent():
            cli_internals.create_token_if_needed()
    except (OSError, RuntimeError) as failure:
        raise NoRay(
            f"Ray cannot save its authentication token ({_cause(failure)}). Set $HOME to a writable directory."
        ) from failure


def home_folder() -> Path:
    """Unlike `Path.home`, does not raise for a user without $HOME and a passwd entry."""
    return Path(os.path.expanduser("~"))


def token_source(environment: Mapping[str, str], home: Path) -> str | Path | None:
    """Returns where Ray would find a token in this environment: a variable's name, a file, or None."""
    if environment.get("RAY_AUTH_TOKEN"):
        return "$RAY_AUTH_TOKEN"
    files = [Path(environment.get("RAY_AUTH_TOKEN_PATH") or home / ".ray" / "auth_token")]
    if environment.get("RAY_ENABLE_K8S_TOKEN_AUTH", "").lower() in ("1", "true"):
        files.append(SERVICE_ACCOUNT_TOKEN)
    return next((file for file in files if file.is_file()), None)


def sends_token(environment: Mapping[str, str]) -> bool:
    """Whether Ray sends an authentication token in this environment. Raises `NoRay` if $RAY_AUTH_MODE is invalid."""
    mode = environment.get("RAY_AUTH_MODE", "token")
    if mode.lower() not in ("token", "disabled"):
        raise NoRay(f"$RAY_AUTH_MODE is {mode!r}, but Ray takes only 'token' or 'disabled'. Run `unset RAY_AUTH_MODE`.")
    return mode.lower() == "token"


def uses_tls(environment: Mapping[str, str]) -> bool:
    """Whether Ray uses TLS in this environment. Any other value than "1" or "true", such as "yes", leaves TLS off."""
    return environment.get("RAY_USE_TLS", "0").lower() in ("1", "true")


# -- probes before ray.init ------------------------------------------------------------------------------------------


def _on_this_machine(probe_s: float) -> str | None:
    """Returns the local Ray's address, or None if only `ray.init` can find it.

    Raises `NoRay` if no Ray runs, even if an earlier Ray left its address behind.
    """
    try:
        if (found := cli_internals.local_cluster_address()) is None:
            return None
    except (OSError, ValueError) as failure:
        raise NoRay(f"No Ray cluster is running on this machine. {START_ONE}.") from failure
    try:
        socket.create_connection(_host_and_port(found), timeout=probe_s).close()
    except (OSError, ValueError) as failure:
        raise NoRay(
            f"No Ray cluster is running on this machine, or its head at {found!r} is down. {START_ONE}."
        ) from failure
    return found


def _require_grpc(address: str, label: str, probe_s: float) -> None:
    """Raises `NoRay` unless the address speaks gRPC, with the same TLS setting as this process."""
    tls = uses_tls(os.environ)
    try:
        with socket.create_connection(_host_and_port(address), timeout=probe_s) as connection:
            plain = _speaks_plain_http2(connection)
    except TimeoutError as failure:
        raise NoRay(
            f"Ray's head at {label} has not answered for {probe_s:g} s. Check the address, the head node and the "
            "network."
        ) from failure
    except (OSError, ValueError) as failure:
        instead = ", or `unset RAY_ADDRESS`" if "$RAY_ADDRESS" in label else ""
        raise NoRay(f"No Ray head answers at {label} ({_cause(failure)}). {START_ONE}{instead}.") from failure
    if plain and tls:
        raise NoRay(f"The Ray cluster at {label} does not use TLS, but this process does. Run `unset RAY_USE_TLS`.")
    if not plain and not tls:
        raise NoRay(
            f"The server at {label} does not speak Ray's protocol. Give the address that `ray start --head` printed. "
            "If the cluster uses TLS, set RAY_USE_TLS=1 and the variables for its certificates."
        )


def _speaks_plain_http2(connection: socket.socket) -> bool:
    """Returns whether the server speaks HTTP/2 without TLS. Raises `TimeoutError` if the server sends nothing."""
    try:
        connection.sendall(HTTP2_PREFACE)
        with connection.makefile("rb") as answers:
            frame = answers.read(FRAME_HEADER_BYTES)
    except TimeoutError:  # the kernel accepts connections for a frozen process
        raise
    except OSError:  # the server expects another protocol, or hung up
        return False
    return len(frame) == FRAME_HEADER_BYTES and frame[3] == SETTINGS


def _require_access(address: str, label: str, probe_s: float) -> None:
    """Raises `NoRay` if the head at `address` rejects this process, as for a wrong or missing authentication token."""
    source = token_source(os.environ, home_folder())
    sends = sends_token(os.environ)
    if sends and source is None:  # Ray would terminate this process
        raise NoRay(
            "Ray's token authentication is enabled, but there is no token on this machine. Copy ~/.ray/auth_token "
            "from the cluster's head node, or run `export RAY_AUTH_MODE=disabled` if the cluster uses no token."
        )
    if cli_internals.HEAD_PROBE.find() is None:  # this release of Ray lacks the internal call that the probe uses
        return
    try:
        with _ray_is_silent():
            nodes = cli_internals.node_addresses(address, probe_s)
    except AuthenticationError as rejection:
        if sends:
            what = (  # a cluster without authentication rejects every token
                f"rejected the token in {source}. Copy ~/.ray/auth_token from its head node, or run `export "
                "RAY_AUTH_MODE=disabled` if the cluster uses no token."
            )
        elif source is None:
            what = "requires a token. Copy ~/.ray/auth_token from its head node, and run `export RAY_AUTH_MODE=token`."
        else:
            what = (
                f"requires a token. If you trust the cluster with the token in {source}, run `export "
                "RAY_AUTH_MODE=token`."
            )
        raise NoRay(f"The Ray cluster at {label} {what}") from rejection
    except RayError as failure:
        raise NoRay(
            f"The server at {label} is not the head of a Ray cluster. Give the address that `ray start --head` printed."
        ) from failure
    if not any(map(_is_here, nodes)):
        click.echo(
            f"This machine does not appear to be a node of the Ray cluster at {label}, and raft-kv must run on a "
            f"node. Add this machine with `{shell_words('ray', 'start', '--address=' + address)}`. "
            "Ray will look for a local node for a "
            "minute.",
            err=True,
        )


def _is_here(host: str) -> bool:
    """Returns whether `host` is an address of this machine."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except OSError:
        return False
    return True


@contextmanager
def _ray_is_silent() -> Iterator[None]:
    """Discards what Ray's native code writes to stderr, bypassing Python. This module reports those errors better."""
    sys.stderr.flush()
    before = os.dup(2)
    with tempfile.TemporaryFile() as unread:
        os.dup2(unread.fileno(), 2)
        try:
            yield
        finally:
            os.dup2(before, 2)
            os.close(before)


def _host_and_port(address: str) -> tuple[str, int]:
    """Splits HOST:PORT. Raises ValueError for anything else."""
    parts = urlsplit(f"//{address}")
    if parts.hostname is None or parts.port is None:
        raise ValueError("an address is HOST:PORT")
    return parts.hostname, parts.port


def _cause(failure: BaseException) -> str:
    """Returns the innermost cause on one line. Ray wraps errors, and reports a version mismatch on several lines."""
    while failure.__cause__ is not None:
        failure = failure.__cause__
    return " ".join(str(failure).split()) or type(failure).__name__
