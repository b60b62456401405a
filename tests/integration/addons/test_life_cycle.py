"""The life cycle of entities. Most tests run twice: with the hosts in memory, and on Ray.

An entity's id is a path. The entity notes its events in that file, and its slow methods wait for a file beside it.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import time
import uuid
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import CancelledError
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.exceptions import TaskCancelledError

from raft_actors import kv
from raft_actors.addons.durable_actors.collection_keys import HostId, hosts_in
from raft_actors.addons.durable_actors.entities.envelopes import CallEnvelope
from raft_actors.addons.durable_actors.entities.host.host import FORWARD_S, TICK_S
from raft_actors.addons.durable_actors.entities.routes import TRUSTED_S
from raft_actors.addons.durable_actors.store import time_of_day_ms
from raft_actors.kv.testing import ManualClock
from tests.support.cluster.world import FAST, PATIENCE_S, eventually, shutting_down

STORE = "life-cycle"


def session_class(name: str, *, is_async: bool, release: str) -> type:
    """Returns a local class, which is pickled by value like the class of a user's script."""

    @kv.durable(store=STORE, transient=("cache", "approval"))
    class Session:
        def __init__(self, user: str) -> None:
            self.user, self.count = user, 0
            self.cache, self.approval = "cold", asyncio.Event()
            self._note("init")

        def __ray_shutdown__(self) -> None:
            self._note("end")

        def add(self, amount: int = 1) -> int:
            self.count += amount
            return self.count

        def read(self) -> tuple[str, int]:
            return release, self.count

        def pay(self, receiver: str, **timing: Any) -> int:
            kv.send(kv.entities(type(self), name)[receiver].add, 10, **timing)
            return self.add(-10)

        @kv.once(by="order")
        def pay_once(self, receiver: str, order: str = "order") -> int:
            return self.pay(receiver)

        def later(self, method: str, *args: Any, delay_s: float = 0.01) -> None:
            self.cache = "warm"
            kv.send(getattr(self, method), *args, delay_s=delay_s)

        def render(self) -> None:
            @ray.remote(num_cpus=0)
            def render(session: Any, gate: Path) -> Any:
                eventually(gate.exists)
                return ray.get(session.read.remote())

            self.ref = render.remote(kv.entities(type(self), name)[self.user], Path(self.user).with_name("gate"))

        def rendered(self) -> list[Any]:
            return [self.ref]

        def gc_settings(self) -> tuple[int, bool]:
            return gc.get_threshold()[0], any(each is self for each in gc.get_objects())

        def note_cache(self) -> None:
            self._note(self.cache)

        def log_out(self, receiver: str) -> Any:
            self._note("log out")
            self.pay(receiver)
            self.later("add", delay_s=3600)
            return kv.entities(type(self), name).delete(self.user)

        def delete(self, user: str) -> bool:
            return kv.entities(type(self), name).delete(user)

        def slow_tool(self, receiver: str) -> Any:
            self.pay(receiver)
            self._note("tool")
            while not self._may_go_on():
                time.sleep(0.01)
            return self.read()

        def tokens(self) -> Any:
            yield 1
            while not self._may_go_on():
                time.sleep(0.01)
            yield 2

        @kv.resumable
        def pages(self) -> Any:
            yield from self.tokens()

        def _note(self, event: str) -> None:
            with Path(self.user).open("a") as events:
                events.write(event + "\n")

        def _may_go_on(self) -> bool:
            return Path(self.user).with_name("gate").exists()

    class AsyncSession(Session):
        async def slow_tool(self, receiver: str) -> Any:
            self.pay(receiver)
            self._note("tool")
            while not self._may_go_on():
                await asyncio.sleep(0.01)
            return self.read()

        async def tokens(self) -> AsyncIterator[int]:
            yield 1
            while not self._may_go_on():
                await asyncio.sleep(0.01)
            yield 2

        @kv.resumable
        async def pages(self) -> AsyncIterator[int]:
            async for item in self.tokens():
                yield item

        def block_the_loop(self) -> Any:
            self._note("blocking")
            while release == "old" and not self._may_go_on():
                time.sleep(0.01)
            return self.add()

        async def wait_for_approval(self) -> Any:
            self._note("waiting")
            await self.approval.wait()
            return self.read()

        async def call_back_later(self, via: str) -> Any:
            await self.slow_tool(via)
            return await kv.entities(type(self), name)[via].ask.remote(self.user)

        async def ask(self, user: str) -> Any:
            return await kv.entities(type(self), name)[user].read.remote()

        def approve(self) -> Any:
            self.approval.set()
            return self.read()

        def keep_counting(self) -> None:
            async def count() -> None:
                while self.add():
                    await asyncio.sleep(0.01)

            asyncio.create_task(count())  # noqa: RUF006

        async def log_out_in_thread(self, receiver: str) -> Any:
            return await asyncio.to_thread(self.log_out, receiver)

        def log_out_in_task(self, receiver: str) -> None:
            asyncio.create_task(self.log_out_in_thread(receiver))  # noqa: RUF006

    cls: type = AsyncSession if is_async else Session
    return cls if release == "old" else type(cls.__name__, (cls,), {"newer": lambda self: self.read()})


class Service:
    """One test's collection, on either transport. `clock` is None on Ray."""

    def __init__(self, store: kv.Client, clock: ManualClock | None, folder: Path) -> None:
        self.store, self._clock, self._folder = store, clock, folder
        self.ann_id, self.bob_id = str(folder / "ann"), str(folder / "bob")
        self.owns_hosts, self.is_in_memory = False, clock is not None

    def attach(self, *, is_async: bool) -> None:
        """Uses hosts that outlast the test on Ray, where a start takes seconds."""
        self._start_collection(f"shared-{is_async}", is_async, "old")

    def deploy(self, release: str, *, is_async: bool, **settings: Any) -> None:
        self._start_collection(
            self.sessions.name if self.owns_hosts else uuid.uuid4().hex, is_async, release, **settings
        )
        self.owns_hosts = True

    def _start_collection(
        self, name: str, is_async: bool, release: str, timeout_s: float = PATIENCE_S, **settings: Any
    ) -> None:
        cls = session_class(name, is_async=is_async, release=release)
        cls = kv.durable(store=STORE, transient=("cache", "approval"), timeout_s=timeout_s)(type("Session", (cls,), {}))
        self.sessions = kv.entities(cls, name, hosts=1, replace=self.owns_hosts, **settings)
        self.ann, self.bob = self.sessions[self.ann_id], self.sessions[self.bob_id]
        self.route: Any = self.sessions._route

    def host(self) -> Any:
        return self.route.find(HostId(self.route.plan().generation, 0))

    def pass_time(self, seconds: float) -> None:
        (time.sleep if self._clock is None else self._clock.advance)(seconds)

    def cancel(self, answer: Any) -> None:
        answer.future().cancel() if self.is_in_memory else ray.cancel(answer)

    def open_gate(self) -> None:
        (self._folder / "gate").touch()

    def events(self) -> list[str]:
        """Returns Ann's events."""
        return path.read_text().splitlines() if (path := Path(self.ann_id)).exists() else []

    def wait_for(self, event: str, count: int = 1) -> None:
        eventually(lambda: self.events().count(event) >= count)

    def has_ann(self) -> bool:
        return self.ann_id in self.sessions.ids()

    def bobs_count(self) -> int:
        self.sessions.wait_until_delivered(timeout_s=PATIENCE_S)
        count: int = get(self.bob.read.remote())[1]
        return count


def get(answer: Any) -> Any:
    return answer.future().result(PATIENCE_S)


def is_open(answer: Any) -> bool:
    with pytest.raises(TimeoutError):
        answer.future().result(0.05)
    return True


@pytest.fixture(scope="module")
def store_on_ray(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    with shutting_down(STORE):
        yield kv.start(STORE, members=1, data_dir=module_data_dir, config=kv.Config(raft=FAST))
        for is_async in (False, True):
            kv.types.Entities(STORE, f"shared-{is_async}").stop()


@pytest.fixture(params=["memory", pytest.param("ray", marks=pytest.mark.cluster)])
def service(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Service]:
    if request.param == "ray":
        service = Service(request.getfixturevalue("store_on_ray"), None, tmp_path)
    else:
        service = Service(request.getfixturevalue("kv_store"), request.getfixturevalue("kv_clock"), tmp_path)
    yield service
    service.open_gate()
    if service.owns_hosts:
        service.sessions.stop()


both_kinds = pytest.mark.parametrize("is_async", [False, True], ids=["sync", "async"])
only_on_ray = pytest.mark.parametrize(
    "service", [pytest.param("ray", marks=[pytest.mark.cluster, pytest.mark.slow])], indirect=True
)


# -- sleep ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_timer_finds_no_transient_attribute_of_an_entity_that_has_slept(service: Service) -> None:
    service.deploy("old", is_async=False, idle_s=0.2)
    get(service.ann.later.remote("note_cache", delay_s=1))
    service.pass_time(1)
    service.wait_for("end", 1)
    service.wait_for("cold")
    assert service.events()[:4] == ["init", "end", "init", "cold"]


def test_only_a_hosts_own_process_tunes_the_collector_and_no_entity_is_frozen(service: Service) -> None:
    threshold = gc.get_threshold()[0] if service.is_in_memory else 20_000
    service.attach(is_async=False)
    assert get(service.ann.gc_settings.remote()) == (threshold, True)


# -- deletions --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("is_async", "way"),
    [*itertools.product([False, True], ["log_out", "timer"]), (True, "log_out_in_thread"), (True, "log_out_in_task")],
)
def test_an_entity_deletes_itself_once_and_its_message_arrives(is_async: bool, way: str, service: Service) -> None:
    service.attach(is_async=is_async)
    get(service.ann.later.remote("add", delay_s=3600))
    if way == "timer":
        get(service.ann.later.remote("log_out", service.bob_id))
        service.pass_time(0.01)
    else:
        assert get(getattr(service.ann, way).remote(service.bob_id)) or way == "log_out_in_task"
    eventually(lambda: not service.has_ann())
    service.wait_for("end")
    assert (service.bobs_count(), service.has_ann(), service.events()) == (10, False, ["init", "log out", "end"])
    assert not kv.admin.list_messages(service.store, f".entities/{service.sessions.name}/{service.ann_id}")
    assert get(service.ann.add.remote()) == 1


@both_kinds
def test_the_message_of_another_sender_outlasts_a_self_deletion(is_async: bool, service: Service) -> None:
    service.attach(is_async=is_async)
    get(service.ann.add.remote(100))
    get(service.bob.pay.remote(service.ann_id, delay_s=3600))
    get(service.ann.log_out.remote(service.bob_id))
    [message] = kv.admin.list_messages(service.store, f".entities/{service.sessions.name}/{service.ann_id}")
    assert (message.method, service.has_ann()) == ("add", False)


@both_kinds
@pytest.mark.parametrize("way", ["delete", "delete_durable", "a neighbour"])
def test_a_deletion_interrupts_the_calls_that_have_begun(is_async: bool, way: str, service: Service) -> None:
    service.attach(is_async=is_async)
    tool = service.ann.slow_tool.remote(service.bob_id)
    service.wait_for("tool")
    if way == "a neighbour":  # an async neighbour blocks the event loop of Ann's host meanwhile
        began_s = time.monotonic()
        assert get(service.bob.delete.remote(service.ann_id))
        assert time.monotonic() - began_s < 5
    elif way == "delete":
        assert service.sessions.delete(service.ann_id)
    else:
        assert kv.delete_durable(service.store, f".entities/{service.sessions.name}/{service.ann_id}")
    with pytest.raises(kv.Interrupted, match="was deleted during this call"):
        get(tool)  # although the gate is still closed
    service.open_gate()
    service.wait_for("end")
    assert (service.bobs_count(), service.has_ann(), service.events()) == (0, False, ["init", "tool", "end"])


def test_a_call_that_had_not_begun_creates_the_deleted_entity_again(service: Service) -> None:
    service.attach(is_async=False)
    get(service.ann.add.remote(100))
    stream, queued = service.ann.tokens.remote(), service.ann.add.remote()
    assert get(next(stream)) == 1
    service.sessions.delete(service.ann_id)
    with pytest.raises(kv.Interrupted, match="was deleted"):
        get(next(stream))
    assert get(queued) == 1


@pytest.mark.long
def test_the_task_of_a_deleted_entity_does_not_bring_it_back(service: Service) -> None:
    service.attach(is_async=True)
    get(service.ann.keep_counting.remote())
    assert service.sessions.delete(service.ann_id)
    time.sleep(2.5)  # longer than a background commit and a rebuild
    assert (service.has_ann(), service.events()) == (False, ["init", "end"])


@both_kinds
@pytest.mark.parametrize("method", ["pay", "pay_once", "log_out"])
def test_the_retry_of_a_call_does_not_run_after_deletions(is_async: bool, method: str, service: Service) -> None:
    def attempt() -> Any:
        return get(envelope.send(service.host(), ((service.bob_id,), {}), is_stream=False))

    service.attach(is_async=is_async)
    envelope = CallEnvelope(service.ann_id, method, time_of_day_ms(service.store) / 1000, call_id="the task's id")
    attempt()
    for is_created_anew in (False, True, False):
        service.sessions.delete(service.ann_id)
        if is_created_anew:
            get(service.ann.add.remote())
        with pytest.raises(kv.Interrupted, match="before the entity was deleted"):
            attempt()
        assert service.has_ann() == is_created_anew
    assert service.bobs_count() == 10
    assert get(service.ann.pay_once.remote(service.bob_id)) == -10, "the ids of kv.once end with the state"


# -- deployments ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@both_kinds
def test_a_deployment_waits_for_a_tool_and_a_stream(is_async: bool, service: Service) -> None:
    service.deploy("old", is_async=is_async)
    tool, stream = service.ann.slow_tool.remote(service.bob_id), service.bob.tokens.remote()
    service.wait_for("tool")
    assert get(next(stream)) == 1
    service.deploy("new", is_async=is_async, graceful_shutdown_timeout_s=None)
    service.pass_time(100 * service.is_in_memory)
    is_open(cancelled := service.ann.newer.remote())
    service.cancel(cancelled)  # the request for Ann belongs to no call, and must go on
    others = [service.ann.newer.remote(), service.bob.newer.remote()]
    assert get(service.sessions[service.ann_id + "a"].read.remote()) == ("new", 0), "the other entities do not wait"
    assert all(map(is_open, others))
    service.open_gate()
    assert (get(tool), list(map(get, stream)), get(others[0])) == (("old", -10), [2], ("new", -10))
    assert (service.bobs_count(), service.events()) == (10, ["init", "tool", "end", "init"])


def test_a_call_after_two_deployments_ends_a_wait_from_before_them(service: Service) -> None:
    service.deploy("old", is_async=True)
    waiting = service.ann.wait_for_approval.remote()
    service.wait_for("waiting")
    for _ in range(2):
        service.deploy("new", is_async=True)
    get(service.bob.pay.remote(service.ann_id))
    assert [get(service.ann.approve.remote()), get(waiting)] == [("old", 0)] * 2, "the message waits for the move"
    service.sessions.wait_until_delivered(timeout_s=PATIENCE_S)
    assert get(service.ann.read.remote()) == ("new", 10)


def test_a_later_call_on_the_old_host_attracts_only_its_own_callbacks(service: Service) -> None:
    service.deploy("old", is_async=True)
    waiting = service.ann.wait_for_approval.remote()
    service.wait_for("waiting")
    service.deploy("new", is_async=True)
    tool = service.ann.call_back_later.remote(service.bob_id)
    service.wait_for("tool")
    get(service.ann.approve.remote())
    get(waiting)
    assert is_open(later := service.ann.read.remote())
    service.open_gate()
    assert [get(tool), get(later)] == [("old", -10), ("new", -10)]


@pytest.mark.slow
@both_kinds
def test_the_next_call_after_the_timeout_forces_the_move(is_async: bool, service: Service) -> None:
    service.deploy("old", is_async=is_async)
    eve = service.sessions[service.ann_id + "e"]
    tool = service.ann.slow_tool.remote(service.ann_id + "r")
    tokens, pages = service.bob.tokens.remote(), eve.pages.remote()
    service.wait_for("tool")
    assert [get(next(tokens)), get(next(pages))] == [1, 1]
    service.deploy("new", is_async=is_async, graceful_shutdown_timeout_s=0.2)
    service.pass_time(0.3)
    assert (is_open(tool), service.events()) == (True, ["init", "tool"]), "nothing has forced a move yet"
    later = [each.read.remote() for each in (service.ann, service.bob, eve)]
    with pytest.raises(kv.Interrupted, match="has left its host"):
        get(next(tokens))
    service.wait_for("tool", 2)
    if is_async:  # the calls of a sync class wait for the caller's earlier ones
        get(later[2])
    service.open_gate()
    assert (get(tool), list(map(get, pages)), [get(each)[0] for each in later]) == (("new", -10), [2], ["new"] * 3)
    assert service.events() == ["init", "tool", "end", "init", "tool"]
    service.sessions.wait_until_delivered(timeout_s=PATIENCE_S)
    assert get(service.sessions[service.ann_id + "r"].read.remote()) == ("new", 10)


def test_a_call_that_was_queued_before_the_deployment_forces_the_move_too(service: Service) -> None:
    service.deploy("old", is_async=False)
    tool, queued = service.ann.slow_tool.remote(service.bob_id), service.ann.read.remote()
    service.wait_for("tool")
    service.deploy("new", is_async=False, graceful_shutdown_timeout_s=0.1)
    service.pass_time(0.1)
    service.wait_for("tool", 2)
    service.open_gate()
    assert [get(tool), get(queued)] == [("new", -10)] * 2


@pytest.mark.slow
def test_a_forced_move_restarts_a_host_whose_event_loop_is_blocked(service: Service) -> None:
    service.deploy("old", is_async=True)
    blocker = service.ann.block_the_loop.remote()
    service.wait_for("blocking")
    service.deploy("new", is_async=True, graceful_shutdown_timeout_s=0, timeout_s=2)
    assert [get(service.bob.read.remote()), get(blocker)] == [("new", 0), 1]


@both_kinds
@only_on_ray
def test_a_task_from_before_a_deployment_calls_back_and_its_value_moves(is_async: bool, service: Service) -> None:
    service.deploy("old", is_async=is_async)
    get(service.ann.render.remote())
    service.deploy("new", is_async=is_async)
    assert get(service.ann.read.remote()) == ("old", 0)
    service.open_gate()
    eventually(lambda: get(service.ann.read.remote()) == ("new", 0))
    assert ray.get(get(service.ann.rendered.remote())) == [("old", 0)]


@only_on_ray
def test_a_replaced_host_that_restarts_soon_frees_its_resources(service: Service) -> None:
    service.deploy("old", is_async=False, ray_actor_options={"num_cpus": 0.01})
    old = HostId(service.route.plan().generation, 0)
    tool = service.ann.slow_tool.remote(service.bob_id)
    service.wait_for("tool")
    service.deploy("new", is_async=False)
    ray.kill(service.route.find(old), no_restart=False)
    service.wait_for("tool", 2)
    service.pass_time(TRUSTED_S + 2 * TICK_S)
    service.open_gate()
    assert get(tool) == ("new", -10), "the host stays while it forwards a call"
    answered_s = time.monotonic()
    eventually(lambda: service.route.find(old) is None)
    assert time.monotonic() - answered_s < FORWARD_S / 2


# -- slow arguments ---------------------------------------------------------------------------------------------------


@only_on_ray
def test_a_call_whose_argument_took_ten_minutes_advises_to_wait_first(service: Service) -> None:
    service.attach(is_async=False)
    trained = ray.remote(num_cpus=0)(lambda: 7).remote()
    sent_ten_minutes_ago = CallEnvelope(service.ann_id, "add", time.time() - 600)
    with pytest.raises(kv.Interrupted, match=r"slow argument.*ray\.wait"):
        get(sent_ten_minutes_ago.send(service.host(), ((trained,), {}), is_stream=False))
    ray.wait([trained])
    assert get(service.ann.add.remote(trained)) == 7


# -- stop -------------------------------------------------------------------------------------------------------------


def test_a_cancelled_call_that_hangs_blocks_its_caller_no_longer_than_a_deployment_allows(service: Service) -> None:
    service.deploy("old", is_async=False)
    tool = service.ann.slow_tool.remote(service.bob_id)
    service.wait_for("tool")
    service.cancel(tool)
    service.deploy("new", is_async=False, graceful_shutdown_timeout_s=0)
    assert get(service.ann.read.remote()) == ("new", 0)
    with pytest.raises((TaskCancelledError, CancelledError)):
        get(tool)


@both_kinds
def test_stop_ends_the_hosts_of_every_deployment_and_commits_no_half_transfer(is_async: bool, service: Service) -> None:
    service.deploy("old", is_async=is_async)
    tool = service.ann.slow_tool.remote(service.bob_id)
    service.wait_for("tool")
    service.deploy("new", is_async=is_async)
    hosts = hosts_in(*service.route.plan().generations)
    service.sessions.stop()
    with pytest.raises((kv.errors.DurableActorError, ray.exceptions.ActorDiedError)):
        get(tool)
    assert (len(hosts), service.events()) == (2, ["init", "tool", "end"])
    eventually(lambda: not any(service.route.find(host) for host in hosts))
    service.open_gate()
    service.deploy("new", is_async=is_async)
    assert (get(service.ann.read.remote()), service.bobs_count()) == (("new", 0), 0)
