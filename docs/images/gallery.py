"""The manual's pictures, of four faults: the leader's peer killed, a leader killed, a follower cut off, a pause.

`python docs/images/gallery.py` runs it. It starts a Ray of its own, takes a minute, and draws beside this file.
"""

from __future__ import annotations

import random
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path

import ray

from raft_actors import analysis, faults, kv

CLIENTS = 4
HERE = Path(__file__).parent


def work(number: int, stopped: threading.Event) -> None:
    dice = random.Random(number)
    with kv.connect("gallery", label=f"c{number}") as store:
        while not stopped.is_set():
            key = f"k{dice.randrange(100)}"
            with suppress(kv.OperationError):  # the run tells of it
                store.get(key) if dice.random() < 0.5 else store.put(key, dice.random())


def hurt(inject: faults.Faults) -> None:
    """Let it work for eight seconds, and again after each fault."""
    time.sleep(8)
    for only in ("peer", None):
        inject.kill(kv.status("gallery").leader, only=only)
        time.sleep(8)
        while any(member.state != "running" for member in kv.status("gallery").members):
            time.sleep(1)  # else two of three would be missing next
    inject.isolate(next(member for member in range(3) if member != kv.status("gallery").leader))
    time.sleep(6)
    inject.heal()
    time.sleep(8)
    inject.pause(kv.status("gallery").leader, for_s=3)
    time.sleep(8)
    inject.check()


def main() -> None:
    ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=100_000_000, log_to_driver=False)
    with tempfile.TemporaryDirectory() as directory:
        kv.start("gallery", faults=True, record_dir=directory)
        inject, stopped = faults.connect("gallery"), threading.Event()
        clients = [threading.Thread(target=work, args=(number, stopped)) for number in range(CLIENTS)]
        for client in clients:
            client.start()
        try:
            hurt(inject)
        finally:
            stopped.set()
            for client in clients:
                client.join()
            kv.shutdown("gallery", delete_data=True)
        run = analysis.load_run(next(Path(directory).iterdir()))
    print(run)
    print(analysis.unavailability(run)[["kind", "target", "gap_ms"]])
    analysis.resources(run).savefig(HERE / "resources.png")
    run.plot().savefig(HERE / "run.png")
    for draw in (analysis.plot_percentiles, analysis.plot_lag, analysis.plot_tail):
        draw(run).figure.savefig(HERE / f"{draw.__name__.removeprefix('plot_')}.png")


if __name__ == "__main__":
    main()
