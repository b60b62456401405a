"""The user's program in the lost-head test. It runs on a worker host, and head.py controls it through stdin.

It starts or resumes the store, and keeps writing numbered keys.
"""

from __future__ import annotations

import itertools
import json
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import ray

from raft_actors import kv
from tests.campaigns.chaos.members import rack_of
from tests.support.cluster.without_head import NAME, attempt, operations, prepare
from tests.support.cluster.world import eventually

ACKNOWLEDGED: Final = "acknowledged"
"""A file with a line for each acknowledged write: its key, and UTC in seconds."""
ANSWER: Final = "ANSWER "
PAUSE_S: Final = 0.05


def acknowledged(directory: Path) -> dict[str, float]:
    lines = (directory / ACKNOWLEDGED).read_text().splitlines()
    return {key: float(at_s) for key, at_s in map(str.split, lines)}


def _write_for_ever(store: kv.Client, directory: Path) -> None:
    with (directory / ACKNOWLEDGED).open("a", buffering=1) as file:
        for number in itertools.count():
            with suppress(kv.OperationError):
                store.put(f"w/{number}", number)
                file.write(f"w/{number} {time.time()}\n")
            time.sleep(PAUSE_S)


def _answer(answer: Any) -> None:
    print(ANSWER + json.dumps(answer), flush=True)


def main(address: str, directory: Path) -> None:
    ray.init(address=address, log_to_driver=False, logging_level="ERROR")
    placement = [{"rack": rack_of(member)} for member in range(3)]
    has_data = (directory / ACKNOWLEDGED).exists()
    store = kv.start(NAME, data_dir="$NODE_DATA", placement=placement, must_exist=has_data, start_timeout_s=120.0)
    _answer(store.began)
    for line in sys.stdin:
        match line.strip():
            case "write":
                newcomer, backup = prepare(store, directory, label_selector={"rack": rack_of(2)})
                # The worst case: the leader is lost with the head. On a busy machine, a transfer can be given up.
                eventually(lambda: kv.membership(NAME).move_leader(0, timeout_s=60.0) == 0)
                threading.Thread(target=_write_for_ever, args=(store, directory), daemon=True).start()
                _answer(None)
            case "call":
                endings = ray.get(newcomer.attempt.remote(store, backup), timeout=60.0)
                _answer({"newcomer": endings, "connected": attempt(operations(store, "connected"))})
            case "check":
                written = list(acknowledged(directory))
                stored = dict(store.scan_iter("w/", timeout_s=30.0))
                _answer({"acknowledged": len(written), "lost": sum(key not in stored for key in written)})
            case _:
                raise ValueError(line)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
