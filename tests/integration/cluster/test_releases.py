"""A group runs one release, whatever its nodes have, and can be upgraded by the steps in the error."""

from __future__ import annotations

import re
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path
from typing import Any

import pytest
import ray

from raft_actors import __version__
from raft_actors.cluster.members.actors import from_fragments, packed
from raft_actors.cluster.shipping import release
from raft_actors.network.actors import in_fragments
from tests.support.cluster.bare_nodes import PREAMBLE, BareCluster, bare_cluster, reported
from tests.support.cluster.world import PATIENCE_S
from tests.support.repository.blocks import DOCS, each_block

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]

COMMITS = {
    "1.0.0": "840eff2c",
    "1.1.0": "85a771dd",
    "2.0.0": "260d569c",
    "2.1.0": "0d6d9bcd",
    "2.2.0": "135b44ad",
    "3.0.0": "cb169118",
    "3.1.0": "446bf3c1",
    "3.2.0": "4b7edb7a",
    "4.0.0": "f6e76818b",
}


def test_an_actor_replaces_another_release_that_its_process_has_imported(ray_cluster: None, tmp_path: Path) -> None:
    (tmp_path / "raft_actors").mkdir()
    for name in ("__init__.py", "_version.py"):
        (tmp_path / "raft_actors" / name).write_text('__version__ = "0.0.1"')

    class Member:
        def loaded(self) -> tuple[str, str]:
            return __import__("raft_actors").__version__, __import__("raft_actors").__file__

    class OnAnotherImage(from_fragments(Member)):
        def __init__(self, *fragments: bytes, **installer: object) -> None:
            sys.path.insert(0, str(tmp_path))
            sys.modules.pop("raft_actors", None)
            __import__("raft_actors")
            super().__init__(*fragments, **installer)

    actor = ray.remote(num_cpus=0)(OnAnotherImage).remote(
        *in_fragments(packed()), install=release.installer(release.upload(), owns_process=True)
    )
    version, file = ray.get(actor.loaded.remote(), timeout=PATIENCE_S)
    assert (version, release.upload() in file) == (__version__, True)


@pytest.fixture
def old_release() -> str:
    return "1.0.0"


@pytest.fixture
def old_python(tmp_path: Path, a_real_disk: None, old_release: str) -> Path:
    """An environment like this one, but with an earlier release from the repository's history."""
    venv.create(tmp_path / "old", symlinks=True)
    installed = Path(sysconfig.get_path("purelib"))
    packages = tmp_path / "old" / installed.relative_to(sys.prefix)
    for entry in installed.iterdir():
        if "raft_actors" not in entry.name:
            (packages / entry.name).symlink_to(entry)
    command = ["git", "archive", COMMITS[old_release], "raft_actors", "kv", "analysis"]
    subprocess.run(
        ["tar", "-x"], cwd=packages, input=subprocess.check_output(command, cwd=Path(__file__).parents[3]), check=True
    )
    return tmp_path / "old" / "bin" / "python"


DEFINITIONS = """
from raft_actors.cluster.caller.lifecycle import member_rows

@ray.remote(max_restarts=-1, max_task_retries=-1, num_cpus=0)
@kv.durable(store="prod")
class Counter:
    def __init__(self):
        self.n = 0
    def add(self):
        self.n += 1
        return self.n

def start(**more):
    return kv.start("prod", members=1, data_dir="$RAFT_ACTORS_HOME/data", start_timeout_s=None, **more)

def count():
    return ray.get(Counter.options(name="counter", namespace="app", lifetime="detached").remote().add.remote())

def versions():
    return [[row.peer["node"], row.peer["version"]] for row in member_rows("prod", 60) if row.peer and row.server]
"""
REJECTED = """
try:
    start()
except kv.errors.IncompatibleVersion as error:
    report(error=str(error))
ray.kill(ray.get_actor("counter", namespace="app"))
"""
ON_THE_NEW_NODE = """
kv.membership("prod").add(node="rack=a", timeout_s=None)
report(added=versions())
before = kv.status("prod", timeout_s=60).members[1].pid
psutil.Process(before).kill()
while kv.status("prod").members[1].pid in (before, None):
    pass
report(restarted=versions())
"""


@pytest.mark.slow
def test_a_later_worker_with_another_release_runs_the_groups_release(tmp_path: Path, old_python: Path) -> None:
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", sys.executable)
        cluster.run(DEFINITIONS + "start()")
        cluster.add("a", old_python)
        both = [["127.0.0.10", __version__], ["127.0.0.11", __version__]]
        assert cluster.run(DEFINITIONS + ON_THE_NEW_NODE) == {"added": both, "restarted": both}


@pytest.mark.slow
def test_the_errors_steps_upgrade_a_store_and_a_durable_actor_from_1_0_0(tmp_path: Path, old_python: Path) -> None:
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", old_python)
        start = f"storage_path={str(tmp_path / 'archive')!r}"
        script = f"start({start}, replace_after_s=77).put('k', 1, timeout_s=None); report(n=count(), v=versions())"
        output = cluster.command(old_python, "-c", f"{PREAMBLE}ray.init({cluster.address!r}){DEFINITIONS}{script}")
        assert reported(output) == {"n": 1, "v": [["127.0.0.10", "1.0.0"]]}

        error = cluster.run(DEFINITIONS + REJECTED)["error"]
        for step in ("ray.kill", "with 1.0.0, run `raft-kv --name prod shutdown`", "must_exist=True", "same namespace"):
            assert step in error
        cluster.command(old_python, "-m", "raft_actors.kv", "--address", cluster.address, "--name", "prod", "shutdown")
        script = f"report(k=start({start}, must_exist=True).get('k', timeout_s=None), n=count(), v=versions())\n"
        script += "report(setting=kv.status('prod', timeout_s=60).settings['replace_after_s'])"
        assert cluster.run(DEFINITIONS + script) == {"k": 1, "n": 2, "v": [["127.0.0.10", __version__]], "setting": 77}


UPGRADE_PAGE = (DOCS / "operations" / "upgrade.md").read_text("utf-8")
QUOTED = "TypeError: too many positional arguments"
ACTORS = """
class Counter:
    def __init__(self):
        self.n = 0
    def add(self, amount):
        self.n += amount
        return self.n

def counter(name, lifetime=None, **settings):
    durable = kv.durable(store="prod", **settings)(type("Counter", (Counter,), {}))
    actor_class = ray.remote(max_restarts=-1, max_task_retries=-1, num_cpus=0)(durable)
    return actor_class.options(name=name, namespace="app", lifetime=lifetime).remote()

def add(actor, timeout_s=100):
    try:
        return ray.get(actor.add.remote(1), timeout=timeout_s)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
"""
BEFORE_THE_UPGRADE = """
kv.start("prod", members=1, storage_path=ARCHIVE, start_timeout_s=None).put("orders/1", 1, timeout_s=None)
actors = [counter("named"), counter(None, key="keyed"), counter("forgotten", "detached")]
report(counts=[add(each) for each in actors])
for each in actors[:2]:
    ray.kill(each)
"""
AFTER_THE_UPGRADE = """
forgotten = ray.get_actor("forgotten", namespace="app")
report(forgotten=add(forgotten, 20), unasked=add(counter("named")))
ray.kill(forgotten)
while ray.util.list_named_actors(all_namespaces=True).count({"name": "named", "namespace": "app"}):
    pass
actors = [counter("named", across_jobs=True), counter(None, key="keyed"), counter("forgotten", "detached")]
report(counts=[add(each) for each in actors])
"""


def shell(cluster: BareCluster, python: Path | str, commands: str) -> str:
    function = f'raft-kv() {{ {python} -m raft_actors.kv --address {cluster.address} "$@"; }}'
    commands = commands.replace("s3://bucket/stores", str(cluster.root / "archive"))
    return cluster.command("bash", "-ec", f"{function}\n{commands}")


def steps(*numbers: int) -> str:
    """Returns the commands of these steps of the manual."""
    sections = [UPGRADE_PAGE.partition(f"\n## {number}. ")[2].partition("\n## ")[0] for number in numbers]
    return "".join(re.findall(r"```sh\n(.*?)```", "".join(sections), re.DOTALL))


@pytest.mark.slow
@pytest.mark.parametrize("old_release", ["1.0.0", "1.1.0", "2.0.0", "3.2.0", "4.0.0"])
def test_the_manuals_steps_upgrade_durable_actors_and_find_a_forgotten_one(
    tmp_path: Path, old_python: Path, old_release: str
) -> None:
    archive = str(tmp_path / "archive")
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", old_python)
        script = f"{PREAMBLE}ray.init({cluster.address!r})\nARCHIVE = {archive!r}{ACTORS}{BEFORE_THE_UPGRADE}"
        assert reported(cluster.command(old_python, "-c", script)) == {"counts": [1, 1, 1]}
        assert "Its data was kept" in shell(cluster, old_python, steps(1, 2))
        output = shell(cluster, sys.executable, steps(4) + "raft-kv --name prod actors; ! raft-kv --name prod doctor")
        assert output.count("may fail: 'app/forgotten'. End each with ray.kill") == 2, output

        found = cluster.run(ACTORS + AFTER_THE_UPGRADE)
        assert "across_jobs=True" in found["unasked"]
        if old_release == "4.0.0":  # its client uses the same protocol, so the call commits
            assert (found["forgotten"], found["counts"]) == (2, [2, 2, 3])
        else:
            # A process that cannot import an actor's class passes no argument by position, and modules have moved.
            # From 1.1 on, _renamed.py leads to them. The call then waits for the store that the upgrade has ended.
            assert found["forgotten"].startswith(QUOTED if old_release == "1.0.0" else "GetTimeoutError")
            assert found["counts"] == [2, 2, 2]
        assert f"`{QUOTED}`" in UPGRADE_PAGE
        output = shell(cluster, sys.executable, steps(5))
        assert ("No problems found." in output, "1" in output.splitlines()) == (True, True), output


CLOCKS = """
import time

@kv.durable(store="prod")
class Clock:
    def __init__(self, name):
        self.ticks, self.paid = [], 0
        if name == "ann":
            kv.send(self.tick, 0, timer="tick")
        kv.send(self.pay, "tomorrow", delay_s=86400, timer="tomorrow")
    def tick(self, number):
        kv.send(self.tick, number + 1, delay_s=0.5, timer="tick")
        self.ticks.append([number, kv.__version__])
    @kv.once(by="order")
    def pay(self, order):
        self.paid += 1
        return self.paid
    def __ray_shutdown__(self):
        with open(HOOKS, "a") as file:
            print(kv.__version__, file=file)

def ticks_after_three_more(name):
    # Reads without a call, so only a timer can have activated the entity.
    def read():
        with kv.connect("prod", timeout_s=None) as store:
            return kv.read_durable(store, f".entities/{name}/ann")["ticks"]
    while [version for _, version in read()].count(kv.__version__) < 3:
        time.sleep(0.2)
    return read()
"""
CLOCKS_BEFORE = """
kv.start("prod", members=1, storage_path=ARCHIVE, start_timeout_s=None).put("orders/1", 1, timeout_s=None)
for name in ("clocks", "forgotten"):
    ray.get(kv.entities(Clock, name, hosts=1)["ann"].pay.remote("order-1"))
    ticks_after_three_more(name)
# An idle entity stays in memory for its hook. Ann is discarded if the store's shutdown interrupts one of her ticks.
ray.get(kv.entities(Clock, "forgotten", hosts=1)["cid"].pay.remote("order-1"))
kv.entities(Clock, "clocks", hosts=1).stop()
"""
CLOCKS_AFTER = """
kv.types.Entities("prod", "forgotten").delete("bob")
try:
    kv.entities(Clock, "forgotten", hosts=1)
except kv.errors.IncompatibleVersion as error:
    exec(str(error).partition("end them with ")[2].partition(", and call")[0])
    report(was_rejected=True)
for name in ("clocks", "forgotten"):
    ann, ticks = kv.entities(Clock, name, hosts=1)["ann"], ticks_after_three_more(name)
    timers = sorted(each.timer for each in kv.admin.list_messages(kv.connect("prod"), f".entities/{name}/ann"))
    paid = [ray.get(ann.pay.remote(order)) for order in ("order-1", "order-2")]
    report(**{name: {"ticks": ticks, "timers": timers, "paid": paid}})
"""


def assert_clocks_continued(found: dict[str, Any], old_release: str) -> None:
    """Checks the report of `CLOCKS_AFTER`: no tick is lost or repeated, and an order from before is not paid again."""
    assert found.get("was_rejected", False) == (old_release != "2.0.0")
    for each in (found["clocks"], found["forgotten"]):
        numbers, versions = zip(*each["ticks"], strict=True)
        assert (numbers, set(versions)) == (tuple(range(len(numbers))), {old_release, __version__})
        assert (each["timers"], each["paid"]) == (["tick", "tomorrow"], [1, 2])


@pytest.mark.slow
@pytest.mark.parametrize("old_release", ["2.0.0", "2.1.0"])
def test_the_manuals_steps_upgrade_running_entities_with_timers(
    tmp_path: Path, old_python: Path, old_release: str
) -> None:
    hooks = tmp_path / "hooks"
    clocks = f"\nHOOKS = {str(hooks)!r}{CLOCKS}"
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", old_python)
        connect = f"{PREAMBLE}ray.init({cluster.address!r})\nARCHIVE = {str(tmp_path / 'archive')!r}"
        # Only 2.0 can stop its own hosts, so the page tells its users to leave none running.
        stop_all = 'kv.entities(Clock, "forgotten", hosts=1).stop()' if old_release == "2.0.0" else ""
        cluster.command(old_python, "-c", connect + clocks + CLOCKS_BEFORE + stop_all)
        assert "Its data was kept" in shell(cluster, old_python, steps(1, 2))
        shell(cluster, sys.executable, steps(4))
        hooks.write_text("")
        found = cluster.run(clocks + CLOCKS_AFTER)
        assert (old_release in hooks.read_text()) == (old_release != "2.0.0"), "the hook exists since 2.1"
        assert_clocks_continued(found, old_release)
        assert "No problems found." in shell(cluster, sys.executable, steps(5))


TALLY_BEFORE = """
tally = raft_actors.start("tally", Counter, members=1, start_timeout_s=None)
report(totals=[tally.submit(amount, timeout_s=None).decode() for amount in (b"5", b"2")])
"""
TALLY_AFTER = """
report(totals=[tally.query(b"", timeout_s=None).decode(), tally.submit(b"3", timeout_s=None).decode()])
report(order=kv.connect("prod", timeout_s=None).get("orders/1", timeout_s=None))
report(versions=[row.peer["version"] for name in ("prod", "tally") for row in member_rows(name, 60)])
"""


@pytest.mark.slow
@pytest.mark.parametrize("old_release", ["2.2.0", "3.0.0", "3.1.0", "3.2.0", "4.0.0"])
def test_the_manuals_steps_upgrade_a_store_a_users_state_machine_and_running_entities(
    tmp_path: Path, old_python: Path, old_release: str
) -> None:
    clocks = f"\nHOOKS = {str(tmp_path / 'hooks')!r}{CLOCKS}"
    counter = "import raft_actors\n" + each_block(DOCS / "guide" / "state-machine.md", "python")[0]
    (start_tally,) = re.findall(r"`(raft_actors\.start\(.*?\))`", UPGRADE_PAGE)
    with bare_cluster(tmp_path) as cluster:
        cluster.add("head", old_python)
        connect = f"{PREAMBLE}ray.init({cluster.address!r})\nARCHIVE = {str(tmp_path / 'archive')!r}\n"
        output = cluster.command(old_python, "-c", connect + counter + TALLY_BEFORE + clocks + CLOCKS_BEFORE)
        assert reported(output) == {"totals": ["5", "7"]}

        save_backup = steps(1).splitlines(keepends=True)[0]
        for_tally = (save_backup + steps(2)).replace("prod", "tally")
        assert shell(cluster, old_python, steps(1, 2) + for_tally).count("Its data was kept") == 2
        assert "resumed" in shell(cluster, sys.executable, steps(4))
        imports = "from raft_actors.cluster.caller.lifecycle import member_rows\n"
        found = cluster.run(f"{imports}{counter}tally = {start_tally}{TALLY_AFTER}")
        assert found == {"totals": ["7", "10"], "order": 1, "versions": [__version__, __version__]}
        assert_clocks_continued(cluster.run(clocks + CLOCKS_AFTER), old_release)
        output = shell(cluster, sys.executable, steps(5) + "raft-kv --name tally doctor")
        assert (output.count("No problems found."), "1" in output.splitlines()) == (2, True), output


ONE_TURN = """
import pathlib, pickle
from raft_actors import kv
from raft_actors.kv.testing import memory_store

@kv.durable
class Chat:
    def __init__(self, user):
        self.turns = kv.Table()
    def say(self, text):
        self.turns[len(self.turns)] = text
        return list(self.turns.values()).count(text)

file = pathlib.Path("states.pickle")
with memory_store() as store:
    if file.exists():
        writer = getattr(store, "_unreserved", lambda: store)()  # before 2.3, any client wrote under .durable/
        writer.put_many(pickle.loads(file.read_bytes()))
    chats = kv.entities(Chat, "chats")
    for user, text in [("small", "hi"), ("large", "word " * 1000)]:
        try:
            print(chats[user].say.remote(text).result(60))
        except kv.errors.IncompatibleVersion:
            print("IncompatibleVersion")
    file.write_bytes(pickle.dumps({key: x for key, x in store.scan_iter(".durable/") if ".entities" in key}))
"""


@pytest.mark.slow
@pytest.mark.parametrize("old_release", ["2.1.0"])
def test_an_earlier_release_rejects_entities_with_and_without_bundles_and_leaves_them_intact(
    tmp_path: Path, old_python: Path
) -> None:
    def one_turn(python: Path | str) -> list[str]:
        # -E: an earlier test's Ray cluster keeps this checkout in PYTHONPATH, where it would hide the old release.
        return subprocess.check_output([python, "-E", "-c", ONE_TURN], cwd=tmp_path, text=True).split()

    assert one_turn(old_python) == ["1", "1"]
    assert one_turn(sys.executable) == ["2", "2"]
    assert one_turn(old_python) == ["IncompatibleVersion", "IncompatibleVersion"]
    assert one_turn(sys.executable) == ["3", "3"]
