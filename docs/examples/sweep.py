"""Latency against drop rate, with your own drivers. Run `ray start --head`, and then `python sweep.py`."""

import time
from contextlib import suppress

import ray

from raft_actors import analysis, faults, kv


@ray.remote(num_cpus=0)
class Driver:
    def __init__(self, name: str) -> None:
        self.name, self.store = name, kv.connect("sweep", label=name)

    def run(self, seconds: float, rate: float = 2) -> None:
        began_s = time.monotonic()
        for number in range(round(seconds * rate)):
            due_s = began_s + number / rate
            time.sleep(max(0, due_s - time.monotonic()))
            with kv.due_at(due_s), suppress(kv.OperationError):  # the run records a failure
                self.store.put(self.name, number)  # your own operations go here


def main(seconds: float = 15) -> None:
    ray.init(address="auto")
    try:
        kv.start("sweep", faults=True, record_dir="runs", record_values=True)
        inject = faults.connect("sweep")
        drivers = [Driver.remote(f"driver-{number}") for number in range(4)]
        ray.get([driver.run.remote(0) for driver in drivers])  # a starting process would slow the first step
        for share in (0, 0.01, 0.05, 0.1):
            print(f"dropping {share:.0%}")
            inject.drop(request=share, reply=share)
            ray.get([driver.run.remote(seconds) for driver in drivers])
            inject.heal()
            time.sleep(4)  # until the lost calls have ended
    finally:
        kv.shutdown("sweep", delete_data=True)
    run = analysis.load_run("runs")
    table = analysis.summary(run, by="fault")
    print(table[["drop_request", "count", "failed_share", "p50_ms", "p90_ms", "p99_ms"]])
    analysis.plot_sweep(run).figure.savefig("sweep.png")


if __name__ == "__main__":
    main()
