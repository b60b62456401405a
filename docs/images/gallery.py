"""The manual's pictures, from recorded runs, and the run that its notebook reads.

- `faults`: the leader's peer is killed, a leader is killed, a follower is cut off, and a leader pauses.
- `messages`: under a light load, calls are dropped, a leader is cut off, and the next leader is killed.
- `actors`: three durable actors train a model, and the trainer is killed twice.
- `causes`: two simulations, for the parts of the latency and for the logs.
- `replay`: a simulated election during a partition. It needs Chromium.
- `notebook`: a sweep of drops, a killed leader, and a durable actor.

`python docs/images/gallery.py` starts a Ray of its own, takes four minutes, and draws beside this file. With the name
of a run as its argument, it draws only the pictures of that run.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import ray
from PIL import Image

from raft_actors import Durations, analysis, faults, kv, simulate

CLIENTS = 4
HERE = Path(__file__).parent


def work(number: int, stopped: threading.Event, pause_s: float) -> None:
    dice = random.Random(number)
    with kv.connect("gallery", label=f"c{number}") as store:
        while not stopped.wait(pause_s):
            key = f"k{dice.randrange(100)}"
            with suppress(kv.OperationError):  # the run tells of it
                store.get(key) if dice.random() < 0.5 else store.put(key, dice.random())


def hurt(inject: faults.Faults) -> None:
    """Let it work for eight seconds, and again after each fault."""
    time.sleep(8)
    for only in ("peer", None):
        inject.kill("leader", only=only)
        time.sleep(8)
        while any(member.state != "running" for member in kv.status("gallery").members):
            time.sleep(1)  # else two of three would be missing next
    inject.isolate("follower")
    time.sleep(6)
    inject.heal()
    time.sleep(8)
    inject.pause("leader", for_s=3)
    time.sleep(8)
    inject.check()


def record(
    directory: str, inject_faults: Callable[[faults.Faults], None], *, members: int = 3, pause_s: float = 0
) -> analysis.Run:
    """Records a run in which each client waits `pause_s` between its operations."""
    kv.start("gallery", members=members, faults=True, record_dir=directory, record_values=True, start_timeout_s=300)
    inject, stopped = faults.connect("gallery"), threading.Event()
    clients = [threading.Thread(target=work, args=(number, stopped, pause_s)) for number in range(CLIENTS)]
    for client in clients:
        client.start()
    try:
        inject_faults(inject)
    finally:
        stopped.set()
        for client in clients:
            client.join()
        kv.shutdown("gallery", delete_data=True)
    return analysis.load_run(next(Path(directory).iterdir()))


def draw_faults() -> None:
    with tempfile.TemporaryDirectory() as directory:
        run = record(directory, hurt)
    print(run)
    print(analysis.unavailability(run)[["kind", "target", "gap_ms"]])
    analysis.resources(run).savefig(HERE / "resources.png")
    run.plot().savefig(HERE / "run.png")
    for draw in (analysis.plot_percentiles, analysis.plot_lag, analysis.plot_tail):
        draw(run).figure.savefig(HERE / f"{draw.__name__.removeprefix('plot_')}.png")


def force_elections(inject: faults.Faults) -> None:
    time.sleep(3)
    inject.drop(request=0.05, reply=0.05)
    time.sleep(4)
    inject.heal()
    time.sleep(5)  # a dropped call stays open for up to 4 s
    inject.isolate("leader")
    time.sleep(4)
    inject.heal()
    time.sleep(5)
    inject.kill("leader")
    time.sleep(6)


def draw_messages() -> None:
    with tempfile.TemporaryDirectory() as directory:
        run = record(directory, force_elections, pause_s=0.4)
    print(run)
    analysis.plot_messages(run).figure.savefig(HERE / "messages.png")


@ray.remote
@kv.durable("gallery", across_jobs=True)
class Buffer:
    def __init__(self) -> None:
        self.episodes: deque[bytes] = deque(maxlen=20)

    def add(self) -> None:
        self.episodes.append(random.randbytes(100_000))

    def sample(self) -> bytes:
        return random.choice(self.episodes)[:1000]


@ray.remote
@kv.durable("gallery", across_jobs=True)
class Trainer:
    def __init__(self) -> None:
        self.weights, self.steps = b"", 0

    def step(self) -> None:
        time.sleep(0.03)
        self.weights, self.steps = random.randbytes(400_000), self.steps + 1


@ray.remote
@kv.durable("gallery", across_jobs=True)
class Scores:
    def __init__(self) -> None:
        self.history: list[float] = []

    def report(self) -> None:
        self.history.append(random.random())


def draw_actors() -> None:
    with tempfile.TemporaryDirectory() as directory:
        kv.start("gallery", members=1, record_dir=directory)
        classes = {"buffer": Buffer, "trainer": Trainer, "scores": Scores}
        buffer, trainer, scores = (cls.options(name=name).remote() for name, cls in classes.items())
        for step in range(150):
            if step in (50, 100):
                ray.kill(trainer, no_restart=False)
            for method in (buffer.add, buffer.sample, trainer.step, scores.report):
                ray.get(method.remote())
        kv.shutdown("gallery", delete_data=True)
        run = analysis.load_run(next(Path(directory).iterdir()))
    print(run)
    for draw in (analysis.plot_call_times, analysis.plot_attribute_writes, analysis.plot_actor_crashes):
        draw(run).figure.savefig(HERE / f"{draw.__name__.removeprefix('plot_').replace('_', '-')}.png")


def sweep_and_kill(inject: faults.Faults) -> None:
    scores = Scores.options(name="scores").remote()
    for _ in range(20):
        ray.get(scores.report.remote())
    for share in (0, 0.02, 0.1):
        inject.drop(request=share, reply=share)
        time.sleep(10)
    inject.heal()
    time.sleep(5)
    inject.kill("leader")
    time.sleep(6)


def record_for_notebook() -> None:
    with tempfile.TemporaryDirectory() as directory:
        run = record(directory, sweep_and_kill, pause_s=0.1)
        analysis.close_run(run.path)
        meta = json.loads((run.path / "meta.json").read_text())
        anonymous = meta | {"host": "example", "boot_id": "", "nodes": ["127.0.0.1"]}
        (run.path / "meta.json").write_text(json.dumps(anonymous, indent=2) + "\n")
        shutil.rmtree(kept := HERE.parent / "examples" / "recorded_run", ignore_errors=True)
        shutil.copytree(run.path, kept)
    print(run)


def draw_causes() -> None:
    with simulate(seed=1) as sim:
        store = sim.connect()
        for inject in (
            sim.faults.heal,
            lambda: [sim.faults.slow_disk(member, 20) for member in range(3)],
            lambda: sim.faults.delay((10, 15), method="append_entries"),
            lambda: sim.faults.drop(request=0.05, method="submit"),
        ):
            inject()
            for number in range(200):
                store.put("n", number)
            sim.faults.heal()
    analysis.plot_breakdown(sim.run, by="fault").figure.savefig(HERE / "breakdown.png")

    with simulate(seed=1) as sim:
        store = sim.connect("c")
        for number in range(3):
            store.put("n", number)
        sim.faults.partition([0, "c"], [1, 2, "d"])
        store.submit_put("n", 3)
        sim.connect("d").put("n", 4)
        sim.sleep(3)
    analysis.plot_logs(sim.run, at_s=3).figure.savefig(HERE / "logs.png")


def draw_replay() -> None:
    with simulate(members=5, seed=1, durations=Durations(link_ms=(4, 18))) as sim:
        ann, bob = sim.connect("ann"), sim.connect("bob")
        for number in range(3):
            ann.put("n", number)
        sim.faults.kill("leader")
        for number in range(3):
            ann.put("n", number)
        sim.sleep(2.5)
        leader = sim.faults.pick("leader")
        minority = sorted([leader, (leader + 1) % 5])
        sim.faults.partition([*minority, "ann"], [*sorted({*range(5)} - {*minority}), "bob"])
        ann.submit_put("n", 3, timeout_s=1)
        bob.put("n", 4)
        sim.sleep(1)
        sim.faults.heal()
        sim.sleep(1)
    asked_s = sim.run.rpcs.query("message == 'RequestVote'")["t_sent"].max() / 1e9
    with tempfile.TemporaryDirectory() as directory:
        sim.run.replay(page := Path(directory, "replay.html"), at_s=asked_s + 0.009)
        options = ["--headless", "--disable-gpu", "--disable-background-networking", "--hide-scrollbars"]
        options += ["--window-size=1160,770", "--force-device-scale-factor=2", f"--user-data-dir={directory}"]
        options += [f"--screenshot={HERE / 'replay.png'}"]
        as_root = ["--no-sandbox"] if os.geteuid() == 0 else []
        subprocess.run(["chromium", *options, *as_root, page], check=True)
    Image.open(HERE / "replay.png").quantize(200, Image.Quantize.MAXCOVERAGE).save(HERE / "replay.png", optimize=True)


def main() -> None:
    runs = {"faults": draw_faults, "messages": draw_messages, "actors": draw_actors, "notebook": record_for_notebook}
    runs |= {"causes": draw_causes, "replay": draw_replay}
    ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=100_000_000, log_to_driver=False)
    for name in sys.argv[1:] or runs:
        runs[name]()


if __name__ == "__main__":
    main()
