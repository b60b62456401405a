"""A smoke test of a fresh install: the manual's first program, a lock, a queue and a leader's death.

rows.py runs this script with the Python under test, so it must not import from `tests`. Its arguments are the page's
path, and optionally "measure".
"""

from __future__ import annotations

import json
import logging.handlers
import os
import re
import signal
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from importlib.metadata import files, version
from pathlib import Path

import raft_actors
from raft_actors import analysis, kv

TIMEOUT_S = 60.0
DOCTOR_TIMEOUT_S = 300.0
"""The doctor starts Ray workers. On a busy machine, that alone can take over its default 20 s."""
RAYS_NICENESS = {"env_vars": {"RAY_worker_niceness": "15"}}


def say(sentence: str) -> None:
    print(f"    {sentence}", flush=True)


def check_the_install() -> None:
    installed = {file.parts[0] for file in files("raft-actors") or () if file.suffix == ".py"}
    assert {name for name in installed if "editable" not in name} <= {"raft_actors"}, f"also installed: {installed}"
    for package in (raft_actors, analysis, kv):
        assert package.__version__ == version("raft-actors"), f"{package} says {package.__version__}"
    assert Path(raft_actors.__file__).with_name("py.typed").is_file(), "it came without py.typed"
    assert "ray" not in sys.modules, "importing the packages loaded Ray"
    assert os.geteuid() != 0, "this must hold for a user who is not root"
    say(f"Python {sys.version.split()[0]}, user {os.geteuid()}, {'with' if hasattr(os, 'pidfd_open') else 'no'} pidfd")


def run_the_first_program(page: Path) -> None:
    """The page's Python blocks are one program, and its text blocks are what that prints."""
    code, output = ("".join(re.findall(rf"```{kind}\n(.*?)```", page.read_text(), re.S)) for kind in ("python", "text"))
    assert "SIGKILL" in code, "the page shows no example that kills the leader"
    Path("example.py").write_text(code)
    printed = subprocess.run([sys.executable, "example.py"], stdout=subprocess.PIPE, text=True, check=True).stdout
    assert [line for line in printed.splitlines() if "(raylet)" not in line] == output.splitlines(), printed
    say(f"the manual's first program prints {' and '.join(output.splitlines())}")


def work(name: str) -> None:
    """A task that takes jobs from a queue, and counts each under a lock."""
    with kv.connect(name, timeout_s=TIMEOUT_S) as store:
        jobs = store.queue("jobs")
        while (job := jobs.claim(timeout_s=0)) is not None:
            with job, store.lock("sum", timeout_s=TIMEOUT_S) as held:
                store.put("sum", store.get("sum", 0) + job.value, fence=held)


def kill_the_leader(store: kv.Client, name: str) -> None:
    before = kv.status(name)
    assert before.leader is not None
    began_s = time.monotonic()
    os.kill(before.members[before.leader].pid, signal.SIGKILL)
    store.put("after", 1, timeout_s=TIMEOUT_S)
    say(f"a put is acknowledged {time.monotonic() - began_s:.2f} s after the leader's SIGKILL")


def check_priority(name: str) -> None:
    pids = [pid for member in kv.status(name).members for pid in (member.pid, member.server_pid)]
    threads = [int(thread) for pid in pids for thread in os.listdir(f"/proc/{pid}/task")]
    own = os.getpriority(os.PRIO_PROCESS, 0)
    assert {os.getpriority(os.PRIO_PROCESS, thread) for thread in threads} == {own}
    say(f"all {len(threads)} threads of the members have niceness {own}")


def start_at_low_priority(name: str, members: int) -> kv.Client:
    """Forces a low priority on the members, and checks that `start` and `doctor` name the fix."""
    warnings = logging.handlers.BufferingHandler(100)
    logging.getLogger("raft_actors").addHandler(warnings)
    store = kv.start(name, members=members, runtime_env=RAYS_NICENESS)
    assert any("RAY_worker_niceness=0" in record.getMessage() for record in warnings.buffer), warnings.buffer
    command = [Path(sys.executable).with_name("raft-kv"), "--name", name, "doctor", "--format", "json"]
    doctor = subprocess.run([*command, "--timeout", str(DOCTOR_TIMEOUT_S)], capture_output=True, text=True, check=False)
    assert doctor.returncode == 0, doctor.stderr
    found = json.loads(doctor.stdout)
    assert any("RAY_worker_niceness=0" in risk for risk in found["risks"]), found
    say("members that are kept at niceness 15: start and doctor name the cure")
    return store


def measure(stores: dict[str, kv.Client]) -> None:
    """Prints each store's median put latency while two other processes keep the CPUs busy."""
    times_ms: dict[str, list[float]] = {title: [] for title in stores}
    with ExitStack() as busy:
        for _ in range(2):
            busy.callback(busy.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"])).kill)
        for _ in range(8):
            for title, store in stores.items():
                for _ in range(10):
                    began_s = time.perf_counter()
                    store.put("k", 1, timeout_s=TIMEOUT_S)
                    times_ms[title].append((time.perf_counter() - began_s) * 1000)
    medians = (f"{statistics.median(each):.0f} ms {title}" for title, each in times_ms.items())
    say(f"a put's p50 beside two busy processes: {', '.join(medians)}")


def main(page: str, *wanted: str) -> None:
    check_the_install()
    import ray

    ray.init(
        address="local",
        num_cpus=2,
        include_dashboard=False,
        object_store_memory=100_000_000,
        log_to_driver=False,
        logging_level="ERROR",
    )
    os.environ["RAY_ADDRESS"] = ray.get_runtime_context().gcs_address
    run_the_first_program(Path(page))
    with kv.start("work") as store:
        check_priority("work")
        for number in range(10):
            store.queue("jobs").put(number)
        kill_the_leader(store, "work")
        ray.get([ray.remote(work).remote("work") for _ in range(2)], timeout=TIMEOUT_S)
        assert store.get("sum") == sum(range(10))
        say("two tasks take 10 jobs from a queue, and add them up under a lock")
        with start_at_low_priority("low", members=3 if "measure" in wanted else 1) as low:
            if "measure" in wanted:
                measure({"by default": store, "at niceness 15": low})
    kv.shutdown("low")
    kv.shutdown("work")


if __name__ == "__main__":
    main(*sys.argv[1:])
