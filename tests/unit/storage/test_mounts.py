"""Detects from a mount table (proc(5)) whether a path is ephemeral: lost with its container or with its pod."""

from __future__ import annotations

from pathlib import Path

import pytest

from raft_actors.storage.inspection import ephemeral_scope, unexpanded_root

POD = r"""
1 0 0:41 / / rw,relatime - overlay overlay rw,lowerdir=l,upperdir=u,workdir=w
2 1 0:42 / /proc rw,nosuid - proc proc rw
3 1 8:1 /var/lib/kubelet/pods/6f/volumes/kubernetes.io~empty-dir/log /tmp/ray rw,relatime - ext4 /dev/sda1 rw
4 1 8:2 / /data rw,relatime shared:7 master:3 - ext4 /dev/sdb rw
5 4 0:41 /cache /data/cache rw,relatime - overlay overlay rw
6 5 8:2 /again /data/cache rw,relatime - ext4 /dev/sdb rw
7 1 8:2 / /with\040blank rw,relatime - ext4 /dev/sdb rw
""".strip()


@pytest.mark.parametrize(
    ("path", "end"),
    [
        ("/home/ray/.raft_actors/default", "container"),
        ("/database/default", "container"),
        ("/data/default", None),
        ("/data/cache/default", None),
        ("/with blank/default", None),
        ("/tmp/ray/default", "pod"),
    ],
)
def test_each_path_of_a_pod_has_the_expected_scope(path: str, end: str | None) -> None:
    assert ephemeral_scope(path, POD) == end


def test_this_machines_own_table_is_read(tmp_path: Path) -> None:
    assert ephemeral_scope(str(tmp_path / "not" / "there")) in (None, "container", "pod")


def test_a_root_must_become_absolute_without_unset_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"HOME": "/home/a$b", "DISK": "/disk", "RAFT_ACTORS_HOME": "relative"}.items():
        monkeypatch.setenv(name, value)
    for root in ("~/data", "$DISK/data", "${DISK}2", "/mnt/c$/~"):
        assert unexpanded_root(root) is None
    for root in ("~no-such-user/data", "$NOT_SET/data", "/data/${NOT_SET}", "$RAFT_ACTORS_HOME"):
        assert unexpanded_root(root) == root
    assert unexpanded_root(None) == "relative"
