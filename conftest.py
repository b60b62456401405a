"""Set-up for all tests: automatic markers, repeatable Hypothesis runs, bucket servers, and a guard on `ray.init`."""

from __future__ import annotations

import gc
import os
import secrets
import signal
import sys
from collections.abc import Generator, Iterator
from types import SimpleNamespace

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support import as_macos, azurite
from tests.support.bucket_servers import BUCKET, SERVER, Remote
from tests.support.s3 import CREDENTIALS, S3, options_for, s3_server

if as_macos.VARIABLE in os.environ:
    as_macos.imitate()

from raft_actors.peer.engine import CHECK_VARIABLE  # the imitation changes only modules that are imported after it

# No test may use the developer's cloud credentials. Replace them now, before a Ray node inherits the environment.
for variable in [name for name in os.environ if name.startswith(("AWS_", "AZURE_", "GOOGLE_"))]:
    del os.environ[variable]
os.environ.update(azurite.CREDENTIALS if SERVER == "azurite" else CREDENTIALS)
os.environ[CHECK_VARIABLE] = "1"  # the tests' Ray nodes inherit it

# Every Ray of the tests gets the setting with which stores start sooner. test_priorities.py covers Ray's default.
os.environ.setdefault("RAY_worker_niceness", "0")

# A shell script's background job ignores SIGINT. So would Ray's workers, and `ray.cancel` would then do nothing,
# because Ray 2.61 cancels a task by imitating that signal.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# pyproject.toml turns the loading of installed plugins off.
pytest_plugins = [
    "raft_actors.kv.pytest_plugin",
    "tests.support.leaks",
    "tests.support.reporting",
    "tests.support.tiers",
]

# A failure must repeat on any machine, however busy the machine is.
settings.register_profile("repeatable", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("repeatable")

# Hypothesis would parse every imported module of ours, and draw some of its literals. That takes seconds in each
# process, and an edit of any module would change a test's examples. There is no setting for it.
pytest.MonkeyPatch().setattr(providers, "is_local_module_file", lambda _: False)
pytest.MonkeyPatch().setattr(providers, "constants_from_imports", lambda _: providers.Constants())


CLUSTER_TIMEOUT_S = 600
"""The time limit of a test on Ray. A busy machine takes minutes to start a few groups."""


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Marks the tests of buckets, skips on macOS what only Linux has, and gives a test on Ray more time."""
    for item in items:
        if as_macos.IS_MACOS and (mark := item.get_closest_marker("linux")):
            item.add_marker(pytest.mark.skip(reason=f"only Linux has {mark.args[0]}"))
        if "s3_endpoint" in getattr(item, "fixturenames", ()):
            item.add_marker("s3")
        if "remote" in getattr(item, "fixturenames", ()):
            item.add_marker("remote")
        if item.get_closest_marker("cluster") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(CLUSTER_TIMEOUT_S))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and thousands of collected tests stay to the end, so the garbage collector need not walk them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True, scope="module")
def small_heap() -> None:
    """Freezes what the earlier files have imported, too. A durable actor's start may search all other objects."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def forbid_ray_init(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes `ray.init` fail in tests without the marker `cluster`, so that no unit test starts Ray unnoticed."""
    ray = sys.modules.get("ray")
    if ray is None or request.node.get_closest_marker("cluster"):
        return

    def reject(*_: object, **__: object) -> None:
        raise AssertionError("this test starts Ray: pass a fake instead, or mark it with pytest.mark.cluster")

    monkeypatch.setattr(ray, "init", reject)


@pytest.fixture
def without_pixels(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pages build their figures, but do not render them, which is most of a page's cost."""
    monkeypatch.setattr("raft_actors.analysis.plots.page._png", lambda _: b"")


@pytest.fixture
def without_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    """For the tests of a page's sentences and tables. Other tests draw each figure, alone and in whole pages."""
    from raft_actors.analysis.plots import report

    for name in [name for name in vars(report) if name.startswith("plot_") or name in ("overview", "resources")]:
        monkeypatch.setattr(report, name, lambda *_, **__: SimpleNamespace(figure=None))
    monkeypatch.setattr(report, "picture", lambda *_, **__: "")


@pytest.fixture(scope="session")
def s3_endpoint() -> Iterator[str]:
    with s3_server() as endpoint:
        yield endpoint


@pytest.fixture
def s3(s3_endpoint: str) -> Iterator[S3]:
    """An unused `s3.uri` with its `s3.options`. `with s3.fault("forbidden"):` injects faults there."""
    with S3(s3_endpoint) as proxy:
        yield proxy


@pytest.fixture(scope="session")
def azurite_endpoint() -> Iterator[str]:
    with azurite.azurite_server() as endpoint:
        yield endpoint


@pytest.fixture
def remote(request: pytest.FixtureRequest) -> Remote:
    """An unused path on the server itself, S3 or Azure: a proxy would hide how the server treats its connections."""
    path = f"{BUCKET}/{secrets.token_hex(4)}"
    if SERVER == "azurite":
        return Remote(f"az://{path}", {"endpoint": request.getfixturevalue("azurite_endpoint")})
    return Remote(f"s3://{path}", options_for(request.getfixturevalue("s3_endpoint")))
