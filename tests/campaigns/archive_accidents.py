"""Tests accidents with an archive on real Ray clusters, such as cloned disks and deleted objects.

    python -m tests.campaigns.archive_accidents [NAME...]

Each accident has a folder as its bucket, and three members with default settings. The simulated worlds play the same
accidents at every call to the bucket (tests/simulation/archives).
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import ray

from raft_actors import kv
from raft_actors.cluster.caller.status import archive_loss
from raft_actors.errors import ArchiveInUse, ArchiveRejected
from tests.support.campaigns import Options, run_cases

NAME: Final = "prod"
KEYS: Final = 1000
CALL_S: Final = 120.0
DEADLINE_S: Final = 1800.0


@contextmanager
def ray_running() -> Iterator[None]:
    ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=100 * 2**20, log_to_driver=False)
    try:
        yield
    finally:
        ray.shutdown()


def start(root: Path, data: str = "data", **options: Any) -> kv.Client:
    options = {"storage_path": root / "archive", **options}
    return kv.start(NAME, data_dir=str(root / data), start_timeout_s=CALL_S, **options)


def fill(store: kv.Client) -> None:
    """Ten flushed batches."""
    for first in range(0, KEYS, KEYS // 10):
        store.put_many({f"key/{at:04}": at for at in range(first, first + KEYS // 10)}, timeout_s=CALL_S)
        store.flush(timeout_s=CALL_S)


def count(store: kv.Client) -> int:
    return store.count("key/", timeout_s=CALL_S)


def on_another_cluster(step: str, root: Path) -> str:
    """Runs one of `ELSEWHERE` in a process with a Ray cluster of its own. Returns its result."""
    command = [sys.executable, "-m", __spec__.name, "--step", step, str(root)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()[-1]


def start_the_clone(root: Path) -> str:
    try:
        store = start(root, "clone")
    except ArchiveInUse as rejection:
        return f"ArchiveInUse, owner {rejection.owner}"
    result = f"{store.began} with {count(store)} keys"
    kv.shutdown(NAME)
    return result


def run_a_drill(root: Path) -> str:
    store = start(root, "staging", storage_path=None, restore=kv.RestoreConfig(source=root / "archive"))
    result = f"{store.began} with {count(store)} keys"
    store.delete_prefix("key/")
    kv.shutdown(NAME)
    return result


ELSEWHERE: Final = {step.__name__: step for step in (start_the_clone, run_a_drill)}


def cloned_disks(root: Path) -> str:
    store = start(root)
    store.flush(timeout_s=CALL_S)
    shutil.copytree(root / "data", root / "clone")
    beside = on_another_cluster("start_the_clone", root)
    fill(store)
    kv.shutdown(NAME)
    later = on_another_cluster("start_the_clone", root)
    store = start(root)
    assert (beside, later, count(store)) == ("ArchiveInUse, owner 1", f"restored with {KEYS} keys", KEYS), (
        beside,
        later,
    )
    return f"beside its original the clone got {beside}; after the original's shutdown it was {later}"


def shut_down_once_all_run() -> int:
    """Returns the last term. A start returns with a majority, and the other member may still be starting."""
    until_s = time.monotonic() + CALL_S
    while {member.state for member in kv.status(NAME).members} != {"running"}:
        assert time.monotonic() < until_s, "a member does not start"
        time.sleep(0.5)
    term = max(member.term for member in kv.status(NAME).members)
    kv.shutdown(NAME)
    return term


def cloned_before_the_path(root: Path) -> str:
    start(root, storage_path=None).put("early", 1, timeout_s=CALL_S)
    shut_down_once_all_run()
    shutil.copytree(root / "data", root / "clone")
    fill(start(root))
    archived_term, term = shut_down_once_all_run(), 0
    while term <= archived_term:  # otherwise the clone's log is simply too old
        clone = start(root, "clone", storage_path=None)
        for at in range(40):
            clone.put(f"other/{at}", at, timeout_s=CALL_S)
        term = shut_down_once_all_run()
    try:
        start(root, "clone")
    except ArchiveRejected as error:
        rejection = str(error)
    else:
        raise AssertionError("the clone has resumed its original's archive")
    assert count(start(root, "clone", restore=kv.RestoreConfig(point="newest"))) == KEYS
    return f"the restore point 'newest' gives {KEYS} keys, after the clone's start raised: {rejection}"


def going_back(root: Path) -> str:
    fill(start(root))
    kv.shutdown(NAME, delete_data=True)
    newest, *_, oldest = kv.admin.inspect_archive(NAME, root / "archive").points
    for _ in range(3):
        assert count(start(root, restore=kv.RestoreConfig(point=oldest.name))) == 0
        kv.shutdown(NAME, delete_data=True)
    assert count(start(root, restore=kv.RestoreConfig(point=newest.name))) == KEYS
    return f"after three starts from {oldest.name}, the point {newest.name} has all {KEYS} keys"


def before_the_accident(root: Path) -> str:
    store = start(root)
    fill(store)
    before = datetime.now(UTC)
    store.delete_prefix("key/", timeout_s=CALL_S)
    kv.shutdown(NAME)
    (span,) = kv.admin.inspect_archive(NAME, root / "archive").spans
    assert span.start < before
    assert count(start(root, restore=kv.RestoreConfig(point=before))) == KEYS
    return f"the time before delete_prefix has all {KEYS} keys"


def restore_drill(root: Path) -> str:
    fill(start(root))
    kv.shutdown(NAME)

    def changes() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in (root / "archive").rglob("*")}

    before, drill = changes(), on_another_cluster("run_a_drill", root)
    assert (drill, changes()) == (f"restored with {KEYS} keys", before), drill
    store = start(root)
    assert (store.began, count(store)) == ("resumed", KEYS)
    return f"staging was {drill} and changed no file or folder; production resumed with its own"


def vanished_objects(root: Path) -> str:
    def restore_and_lose() -> kv.Client:
        kv.shutdown(NAME, delete_data=True)
        earlier = list((root / "archive" / NAME / "lives").iterdir())
        store = start(root)
        store.flush(timeout_s=CALL_S)
        assert count(store) == KEYS
        for folder in earlier:
            shutil.rmtree(folder)
        return store

    fill(start(root))
    store, lost_s = restore_and_lose(), time.monotonic()
    while not archive_loss(kv.status(NAME).members):
        assert time.monotonic() < lost_s + 60, "the loss was not reported within a minute"
        time.sleep(0.5)
    noticed_s = time.monotonic() - lost_s
    store.flush(timeout_s=CALL_S)
    assert not kv.admin.verify_archive(NAME, root / "archive").flaws
    restore_and_lose()
    kv.shutdown(NAME, delete_data=True)
    assert count(start(root)) == KEYS
    return f"reported after {noticed_s:.0f} s and repaired; a shutdown right after a second loss kept all {KEYS} keys"


def another_programs_files(root: Path) -> str:
    (root / "archive" / NAME / "checkpoint_000000").mkdir(parents=True)
    (root / "archive" / NAME / "checkpoint_000000" / "model.pt").write_text("weights")
    fill(start(root))
    kv.shutdown(NAME, delete_data=True)
    assert not kv.admin.verify_archive(NAME, root / "archive").flaws
    assert count(start(root)) == KEYS
    return f"beside a checkpoint the archive is sound, and restores {KEYS} keys"


ACCIDENTS: Final[dict[str, Callable[[Path], str]]] = {
    each.__name__: each
    for each in (
        cloned_disks,
        cloned_before_the_path,
        going_back,
        before_the_accident,
        restore_drill,
        vanished_objects,
        another_programs_files,
    )
}


def run_accident(name: str) -> None:
    with tempfile.TemporaryDirectory(prefix="archive-accidents-", dir="/var/tmp") as root, ray_running():
        print(f"  {ACCIDENTS[name](Path(root))}", flush=True)
        kv.shutdown(NAME)


def main() -> int:
    """0: nothing was found; 1: something was; 130: interrupted."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.archive_accidents", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"by default all of {', '.join(ACCIDENTS)}")
    parser.add_argument("--step", nargs=2, help=argparse.SUPPRESS)
    Options.add_to(parser)
    parsed = parser.parse_args()
    if unknown := set(parsed.names) - set(ACCIDENTS):
        parser.error(f"no such accident: {', '.join(sorted(unknown))}")
    if parsed.step:
        with ray_running():
            print(ELSEWHERE[parsed.step[0]](Path(parsed.step[1])))
        return 0
    names = parsed.names or list(ACCIDENTS)
    return run_cases(
        "archive-accidents", names, run_accident, replay=parser.prog, deadline_s=DEADLINE_S, options=Options.of(parsed)
    )


if __name__ == "__main__":
    sys.exit(main())
