"""Follows the guide's section "On a cluster" word for word: `make campaign NAME=laptop`.

Three machines run Ray, and a fourth is the laptop (tests/support/cluster/machines.py). Root only builds the machines.
Everything on them runs as a plain user, from a new environment with the wheel.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from raft_actors import analysis
from raft_actors.analysis.arguments import clock_bound
from tests.support.campaigns.outcome import ROOT
from tests.support.cluster.isolated_cluster import (
    ADDRESS,
    ENVIRONMENT,
    OBJECT_STORE_BYTES,
    ROOT_VARIABLE,
    Cluster,
    run_isolated,
    why_impossible,
)
from tests.support.cluster.machines import HEAD, HOME, Machines
from tests.support.repository.blocks import EXPERIMENTS, FAULTS_PAGE, each_block

UID: Final = 4711
AS_USER: Final = ("setpriv", f"--reuid={UID}", f"--regid={UID}", "--clear-groups")
SSHD: Final = "/usr/sbin/sshd"
COMMAND_S: Final = 600.0


class User:
    """Has an account on each machine, and the Python environment `venv`."""

    def __init__(self, machines: Machines, venv: Path) -> None:
        self._machines = machines
        self._variables = {name: value for name, value in ENVIRONMENT.items() if name.startswith("RAY_")}
        self._variables |= {"HOME": HOME, "PATH": f"{venv}/bin:/usr/bin:/bin", "HEAD": HEAD}
        self._variables["GRPC_ENABLE_FORK_SUPPORT"] = "0"  # the manual's advice for Ray Client
        # Four machines share this computer's cores, so their processes start slowly.
        for name in ("RAY_CLIENT_SERVER_CHECK_CHANNEL_TIMEOUT_S", "RAY_worker_register_timeout_seconds"):
            self._variables[name] = "300"

    def home(self, address: str) -> Path:
        """Returns the home directory as seen from outside the machine."""
        return self._machines.disk(address) / "home"

    def create_account(self, address: str) -> None:
        """Changes only that machine's mount namespace."""
        disk = self._machines.disk(address)
        disk.chmod(0o1777)
        (disk / "passwd").write_text(f"root:*:0:0::/root:/bin/sh\nann:*:{UID}:{UID}::{HOME}:/bin/sh\n")
        subprocess.run(self._machines.on(address, "mount", "--bind", "/tmp/passwd", "/etc/passwd"), check=True)
        os.chown(self.home(address), UID, UID)

    def run(self, address: str, script: str, folder: str = ".", **variables: str) -> str:
        """Runs a shell script in a folder of the home directory, and returns its output. Fails if the script fails."""
        print(f"{address}$ {script.strip()}", flush=True)
        command = self._machines.on(address, *AS_USER, "sh", "-ec", f"cd ~/{folder}\n{script}")
        with tempfile.TemporaryFile("w+") as log:  # a daemon would keep a pipe open
            done = subprocess.run(
                command,
                env=self._variables | variables,
                stdout=log,
                stderr=log,
                start_new_session=True,  # like a machine of its own: Linux shares the CPU among sessions
                timeout=COMMAND_S,
                check=False,
            )
            log.seek(0)
            output = log.read()
        assert done.returncode == 0, output
        return output


def install_wheel(folder: Path) -> Path:
    """Builds the wheel, and returns a new environment that has it."""
    ignored = shutil.ignore_patterns(".*", "build", "tests", "benchmarks", "docs", "__pycache__", "*.egg-info")
    sources = shutil.copytree(ROOT, folder / "sources", symlinks=True, ignore=ignored)
    uv, venv = (sys.executable, "-m", "uv", "--quiet"), folder / "venv"
    subprocess.run([*uv, "build", "--wheel", "--python", sys.executable, "--out-dir", folder, sources], check=True)
    subprocess.run([*uv, "venv", "--python", sys.executable, venv], check=True)
    (wheel,) = folder.glob("*.whl")
    # The user cannot write to the environment, so each process would compile all modules again.
    options = "--python", venv, "--compile-bytecode", "--constraint", ROOT / "constraints.txt"
    subprocess.run([*uv, "pip", "install", *options, f"{wheel}[analysis]", "ray[default,client]"], check=True)
    return venv


def start_ray(user: User, workers: list[str]) -> None:
    """The head has no CPU, so the callers run on other machines than the recorder."""
    start = f"ray start --object-store-memory={OBJECT_STORE_BYTES}"
    user.run(HEAD, f"{start} --node-ip-address={HEAD} --head --num-cpus=0 --dashboard-host={HEAD}")
    for worker in workers:
        user.run(worker, f"{start} --node-ip-address={worker} --address={ADDRESS} --num-cpus=1")


def start_ssh(user: User, laptop: str) -> None:
    """Lets the user log in from the laptop to the head."""
    make_key = "mkdir .ssh; ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519; cat .ssh/id_ed25519.pub"
    user_key, host_key = user.run(laptop, make_key), user.run(HEAD, make_key)
    (user.home(HEAD) / ".ssh/authorized_keys").write_text(user_key)
    (user.home(laptop) / ".ssh/known_hosts").write_text(f"[{HEAD}]:2222 {host_key}")
    (user.home(laptop) / ".ssh/config").write_text("Port 2222\n")
    user.run(HEAD, f"{SSHD} -f /dev/null -p 2222 -h ~/.ssh/id_ed25519 -o 'Subsystem sftp internal-sftp'")


def follow_guide(user: User, laptop: str, folder: str, experiment: str, fetch_and_check: str) -> None:
    """Runs two shell blocks of the guide in a new folder of the laptop."""
    user.run(laptop, f"mkdir {folder}")
    for name in ("experiment.py", "fetch.py"):
        (user.home(laptop) / folder / name).write_text((EXPERIMENTS / name).read_text())
    print(output := user.run(laptop, experiment, folder))
    where = re.search(r"recorded its run in (?P<RUN>\S+) on node (?P<NODE>[\d.]+)", output)
    assert where, "the shutdown has not named the run"
    print(verdict := user.run(laptop, fetch_and_check, folder, **where.groupdict()))
    assert re.search(r"^OK\b", verdict, re.MULTILINE)

    run = analysis.load_run(user.home(laptop) / folder / "run")
    assert run.meta["complete"]
    assert run.ops["client"].value_counts().to_dict() == {"caller-0": 200, "caller-1": 200}
    assert run.rpcs["outcome"].str.contains("dropped").any()
    assert clock_bound(run, "ops") > 0, "the callers have shared the recorder's clock"


def play(machines: Machines, venv: Path) -> None:
    """Runs inside the namespaces."""
    machines.become_head()
    laptop, *workers = (machines.create() for _ in range(3))
    user, addresses = User(machines, venv), (HEAD, *workers, laptop)
    for address in addresses:
        user.create_account(address)
    assert len({user.run(address, "cat /proc/sys/kernel/random/boot_id") for address in addresses}) == 4
    start_ssh(user, laptop)
    start_ray(user, workers)
    submit, copy, connect, fetch = each_block(FAULTS_PAGE, "sh")
    follow_guide(user, laptop, "job", submit, copy)
    follow_guide(user, laptop, "client", connect, fetch)


def missing() -> str | None:
    """Returns what this computer lacks, or None."""
    if why := why_impossible():
        return why
    if not (shutil.which(SSHD) and shutil.which("scp")):
        return "it needs sshd and scp: install Debian's package openssh-server"
    if subprocess.run([*AS_USER, "test", "-x", os.path.realpath(sys.executable)], check=False).returncode != 0:
        return "it needs a Python that every user can run"
    return None


def main() -> int:
    """0: both verdicts are OK; 1: a step has failed; 2: the campaign cannot run here."""
    if why := missing():
        print(f"laptop cannot run here: {why}", file=sys.stderr)
        return 2
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="laptop-", dir="/var/tmp") as folder:
        Path(folder).chmod(0o755)
        return run_isolated("-m", "tests.campaigns.laptop", str(install_wheel(Path(folder))))


if __name__ == "__main__":
    if ROOT_VARIABLE in os.environ:
        play(Cluster.inside().machines, Path(sys.argv[1]))
    else:
        sys.exit(main())
