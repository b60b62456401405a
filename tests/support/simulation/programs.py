"""Programs that run unchanged on Ray and in a simulation. `python -m` prints a hash of each frame of one simulation."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable
from typing import Any, TypeAlias

import pytest

import raft_actors
from raft_actors import FaultFailed, analysis, kv
from raft_actors.faults import Faults, Part
from raft_actors.recording.schema import FRAMES

Until: TypeAlias = Callable[[Callable[[], object]], object]
"""Waits until the function returns a true value."""

PATIENT_S = 120.0


def reject_invalid_faults(injector: Faults) -> None:
    """Needs a store of three members."""
    with pytest.raises(ValueError, match="from 0 to 1"):
        injector.duplicate(1.5)
    with pytest.raises(ValueError, match="two sides"):
        injector.partition([0, 1], [1, 2])
    with pytest.raises(FaultFailed, match="clients, which run in user processes"):
        injector.kill("c1")
    with pytest.raises(FaultFailed, match=r"no 7 in store.*one of \[0, 1, 2\]"):
        injector.isolate(7)
    with pytest.raises(FaultFailed, match="no 's7' in store"):
        injector.cut("c1", "s7")
    with pytest.raises(FaultFailed, match="unknown method 'append'"):
        injector.cut(0, 1, method="append")
    with pytest.raises(FaultFailed, match="the same member"):
        injector.cut(0, "s0")
    with pytest.raises(FaultFailed, match=r"selects no reply.* with dst='c1'"):
        injector.drop(reply=1, src="c1")
    with pytest.raises(FaultFailed, match="selects no reply"):
        injector.drop(request=0.1, reply=0.1, src="c1")
    with pytest.raises(FaultFailed, match="selects no reply"):
        injector.cut("c1", "leader", part=Part.REPLY)
    with pytest.raises(FaultFailed, match=r"selects no request.* with src='c1'"):
        injector.delay((1, 2), part=Part.REQUEST, dst="c1")
    with pytest.raises(FaultFailed, match="never call each other"):
        injector.cut("c1", "c2")
    with pytest.raises(FaultFailed, match="a client never calls 'append_entries'"):
        injector.duplicate(1, src="c1", method="append_entries")
    with pytest.raises(FaultFailed, match=r"no row for member 2.* at least 3 rows"):
        injector.network("wan", round_trip_ms=[[10] * 2] * 2)
    with pytest.raises(FaultFailed, match="adds no rule"):
        injector.drop(src=1)
    with pytest.raises(FaultFailed, match="no fault 'f999'"):
        injector.remove("f999")
    with pytest.raises(FaultFailed, match="whole members"):
        injector.kill("s0", stay_down=True)
    with pytest.raises(FaultFailed, match="names no process"):
        injector.pause(0, only="both")  # type: ignore[arg-type]
    assert injector.set_rules() is None, "none of these left a rule"


def reject_a_pause_with_a_slow(injector: Faults, member: int) -> None:
    """Tries both orders, and follows the errors' advice."""
    injector.slow(member)
    with pytest.raises(FaultFailed, match=rf"call end_slow\({member}\) first"):
        injector.pause(member, for_s=0.1)
    assert injector.end_slow(member)
    injector.pause(member, only="server")
    with pytest.raises(FaultFailed, match=rf"call resume\('s{member}'\) first"):
        injector.slow(member)
    assert injector.resume(f"s{member}")
    injector.slow(member)
    assert injector.end_slow(member)
    assert [row["kind"] for row in injector.faults()[-3:]] == ["slow", "pause", "slow"]


def play_lists(injector: Faults, until: Until) -> None:
    """Needs a store of three members, which all run."""
    before = len(injector.faults())

    def played() -> dict[str, bool]:
        """Whether each kind of fault has ended."""
        return {row["kind"]: row["t_end"] is not None for row in injector.faults()[before:]}

    injector.play([(0, 0.1, "isolate", "misspelt"), (0, 0.1, "slow_disk", 7, 10), (0.1, 0.1, "pause", "follower")])
    until(lambda: played() == {"isolate": True, "pause": True})  # there is no member 7
    (isolation,) = (row for row in injector.faults()[before:] if row["kind"] == "isolate")
    assert isolation["params"]["took_effect"] is False
    with pytest.raises(FaultFailed, match=r"names 'misspelt', and no client.*\n.*names member 7, which never existed"):
        injector.check()

    before = len(injector.faults())
    injector.slow(0, stop_ms=1, only="server", for_s=600)
    lasting = [(0, 600, "delay", (1, 1)), (0, 600, "pause", 1), (0, 600, "kill", 2, {"stay_down": True})]
    injector.play([*lasting, (0, 600, "pause", 0), (600, 1, "cut", 0, 1)])  # member 0 is slowed, so it is not paused
    until(lambda: played() == dict.fromkeys(("slow", "delay", "pause", "kill"), False))
    injector.heal()
    assert played() == {"slow": False, "delay": True, "pause": True, "kill": True}
    assert injector.end_slow(0)
    assert not injector.resume(1)


def overlap_entries(injector: Faults, until: Until, short_s: float) -> None:
    """Needs a store of three members, which all run. Short entries begin and end inside long ones."""
    before = len(injector.faults())

    def play(entry: tuple[Any, ...], *expected: tuple[str, str]) -> None:
        """Expects new rows, each with its kind and whether it is "open", "ended" or has "returned"."""
        count = len(injector.faults())
        injector.play([entry])
        until(lambda: tuple((row["kind"], state(row)) for row in injector.faults()[count:]) == expected)

    def state(row: dict[str, Any]) -> str:
        return "ended" if row["t_end"] is not None else "returned" if "continues" in row["params"] else "open"

    def in_force() -> list[tuple[str, str, object]]:
        rows = [row for row in injector.faults()[before:] if row["t_end"] is None]
        return [(row["kind"], row["target"], row["params"].get("stop_ms")) for row in rows]

    play((0, 600, "delay", (1, 1)), ("delay", "open"))
    play((0, short_s, "delay", (9, 9)), ("delay", "ended"), ("delay", "returned"))
    inner, returned = injector.faults()[-2:]
    assert (returned["t_start"], returned["params"]["rules"][0]["ms"]) == (inner["t_end"], (1, 1))

    play((0, 600, "slow", 0, {"stop_ms": 1}), ("slow", "open"))
    play((0, short_s, "slow", 0, {"stop_ms": 9}), ("slow", "ended"), ("slow", "returned"))
    play((0, short_s, "pause", 0), ("pause", "ended"), ("slow", "returned"))
    assert in_force() == [("delay", "*->*", None), ("slow", "0", 1)]
    assert injector.end_slow(0)

    play((0, 600, "pause", 1, {"only": "server"}), ("pause", "open"))
    play((0, short_s, "pause", 1), ("pause", "ended"))
    assert in_force()[1:] == [("pause", "1", None)]
    play((0, 900, "pause", 1), ("pause", "open"))
    play((0, 600, "kill", 2, {"stay_down": True}), ("kill", "open"))
    injector.play([(0, 0, "pause", 1), (0, 0, "pause", "s1"), (0, 0, "kill", 2, {"stay_down": True})])
    play((short_s, 0, "cut", 0, 1), ("cut", "ended"))
    assert in_force()[1:] == [("pause", "1", None), ("kill", "2", None)]
    assert not {1, 2} & {*injector.subscribers()}
    play((0, 900, "kill", 2, {"stay_down": True}), ("kill", "open"))

    play((0, 600, "delay", (2, 2)), ("delay", "open"))
    play((0, 600, "slow", 1), ("slow", "open"))
    count = len(injector.faults())
    injector.heal()
    assert (in_force(), len(injector.faults())) == ([], count), "nothing returns after a heal"
    until(lambda: {0, 1, 2} <= {*injector.subscribers()})


def experiment(store: kv.Client, injector: Faults, until: Until) -> None:
    """Meets each kind of fault in a store of three members. `store` has the label "c1", and waits `PATIENT_S`.

    What the operations return does not depend on the timing."""

    def has_taken_effect() -> object:
        return injector.faults()[-1]["params"]["took_effect"]

    store.put("k", "first")
    with pytest.raises(kv.VersionMismatch):
        store.put("k", "rejected", if_version=0)
    with store.mark_step(dropped=1):
        fault = injector.drop(request=1, src="c1", told_ms=(10, 10))
        read = store.submit_get("k")
        until(has_taken_effect)
        injector.remove(fault)
        assert read.result() == "first"

    for member in range(3):
        injector.slow_disk(member, 20)
    store.append("list", [1])
    until(lambda: all(row["params"]["took_effect"] for row in injector.faults()))
    injector.heal()

    # The pause precedes the kill, because it needs the member's server, which may restart later than its peer.
    injector.pause(paused := injector.pick("follower", timeout_s=PATIENT_S), for_s=PATIENT_S)
    assert store.get("k") == "first"
    assert injector.resume(paused)

    injector.kill(killed := injector.pick("leader", timeout_s=PATIENT_S))
    store.put("k", "after the kill")
    assert store.get("k") == "after the kill"
    until(lambda: killed in injector.subscribers())

    injector.isolate(injector.pick("leader", timeout_s=PATIENT_S))
    store.put_many({"a": 1, "b": 2})
    until(has_taken_effect)
    injector.heal()
    assert store.delete("k")
    injector.check()


def simulated_experiment() -> analysis.Run:
    with raft_actors.simulate() as sim:

        def until(condition: Callable[[], object]) -> None:
            while not condition():
                sim.sleep(0.02)

        experiment(sim.connect("c1", timeout_s=PATIENT_S), sim.faults, until)
    return sim.run


def contended_run(seed: int, record_dir: str | None = None) -> analysis.Run:
    """Two clients use a lock, a queue and a watch during a sweep of the drop rate and the loss of a leader."""

    async def work(store: kv.AsyncClient) -> None:
        for number in range(8):
            async with store.lock("lock"):
                await store.append("list", [number])
            await store.put_many({"a": number, "b": "text"})
            await store.get("a")
            await asyncio.sleep(0.05)

    with raft_actors.simulate(seed=seed, record_dir=record_dir) as sim:
        one, other = (sim.connect(timeout_s=PATIENT_S) for _ in range(2))
        one.queue("jobs").put("job")
        one.put("expires", 1, ttl_s=1)
        with other.watch("a"):
            for share in (0.02, 0.1):
                with one.mark_step(share=share):
                    sim.faults.drop(request=share, reply=share)
                    sim.gather(work(one.aio), work(other.aio))
        sim.faults.heal()
        sim.faults.kill(sim.faults.pick("leader"))
        sim.faults.pause(sim.faults.pick("follower"), for_s=0.5)
        sim.gather(work(one.aio))
    return sim.run


def frame_hashes(run: analysis.Run) -> list[str]:
    return [hashlib.sha256(getattr(run, name).to_csv().encode()).hexdigest() for name in FRAMES]


if __name__ == "__main__":
    print(*frame_hashes(contended_run(7)))
