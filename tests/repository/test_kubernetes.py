"""The Kubernetes manifests in docs/examples are consistent, and their `raft-kv` commands parse. No pod is started."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Any

import yaml

from raft_actors.kv.cli.main import cli

EXAMPLE = Path(__file__).resolve().parents[2] / "docs" / "examples" / "kuberay.yaml"
CLUSTER, *CLAIMS = yaml.safe_load_all(EXAMPLE.read_text())
GROUPS: list[dict[str, Any]] = CLUSTER["spec"]["workerGroupSpecs"]


def start_command() -> list[str]:
    """The arguments of `raft-kv` that the head runs."""
    (head,) = CLUSTER["spec"]["headGroupSpec"]["template"]["spec"]["containers"]
    script = head["lifecycle"]["postStart"]["exec"]["command"][-1]
    found = re.search(r"until raft-kv (.*?);", script)
    assert found is not None
    return shlex.split(found[1])


def options_of(words: list[str]) -> dict[str, Any]:
    """Parses `--name NAME COMMAND ...` as `raft-kv` does."""
    context = cli.make_context("raft-kv", words[:3], resilient_parsing=True)
    return cli.get_command(context, words[2]).make_context(words[2], words[3:], parent=context).params


def test_the_job_keeps_an_archive_needs_no_other_option_and_flushes_at_its_end() -> None:
    job = yaml.safe_load(EXAMPLE.with_name("rayjob.yaml").read_text())["spec"]
    start, _, end = (shlex.split(each)[1:] for each in shlex.split(job["entrypoint"])[-1].split("&&"))
    assert start == ["--name", "jobs", "start", "--storage-path", "s3://bucket/run-7"]
    assert "s3://bucket/run-7" in options_of(start).values()
    assert end == [*start[:2], "shutdown"]
    assert "volumes" not in str(job)


def test_the_store_has_a_member_on_each_volume() -> None:
    placement = options_of(start_command())["placement"]
    assert [dict(labels) for labels in placement] == [group["labels"] for group in GROUPS]


def test_all_pods_get_the_token_without_which_ray_starts_no_node() -> None:
    assert CLUSTER["spec"]["authOptions"] == {"mode": "token"}


def test_no_two_members_share_a_claim() -> None:
    used = [
        volume["persistentVolumeClaim"]["claimName"]
        for group in GROUPS
        for volume in group["template"]["spec"]["volumes"]
    ]
    assert used == [claim["metadata"]["name"] for claim in CLAIMS]
    assert len({*used}) == len(GROUPS) == 3
    assert {group["replicas"] for group in GROUPS} == {1}


def test_members_run_at_normal_priority() -> None:
    for group in GROUPS:
        (container,) = group["template"]["spec"]["containers"]
        assert {"name": "RAY_worker_niceness", "value": "0"} in container["env"]


def test_the_data_lies_on_the_volume() -> None:
    for group in GROUPS:
        (container,) = group["template"]["spec"]["containers"]
        (home,) = (each["value"] for each in container["env"] if each["name"] == "RAFT_ACTORS_HOME")
        (mount,) = container["volumeMounts"]
        assert Path(home).is_relative_to(mount["mountPath"])
