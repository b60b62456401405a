"""Python runs this file first in each process that Ray starts in tests. It hands workers over to forkserver.py."""

import os
import sys
from types import ModuleType

if "RAFT_ACTORS_TEST_BAD_DISKS" in os.environ:  # see tests/campaigns/bad_disks.py
    import bad_disk

    bad_disk.install()

addresses = os.environ.get("RAFT_ACTORS_TEST_FORKSERVERS")
forked = ("/default_worker.py", "/setup_worker.py")
if "RAFT_ACTORS_TEST_FORK_AGENTS" in os.environ:  # see FORKED_AGENTS in world.py
    forked += ("/dashboard/agent.py", "/runtime_env/agent/main.py")
if addresses and sys.argv[0].endswith(forked):
    from fork_client import run_in_fork

    ours = addresses.split(os.pathsep)
    run_in_fork(ours[os.getpid() % len(ours)])

if "RAFT_ACTORS_TEST_AS_MACOS" in os.environ:
    from tests.support.as_macos import imitate

    imitate()


class AllowArrowForTheAnalysis:
    """An import hook that finds nothing. The tasks of `raft-kv bench --seeds` analyse their runs, and need pyarrow.
    pandas looks for pyarrow only at its import, which an earlier task in the same worker may cause."""

    @staticmethod
    def find_spec(name: str, *_: object) -> None:
        if name in ("pandas", "raft_actors.analysis") and sys.modules.get("pyarrow") is None:
            sys.modules.pop("pyarrow", None)


# Block slow imports that Ray makes in advance. Members do not need them; if one did, a test would fail.
is_driver = "/ray/" not in sys.argv[0] and not sys.argv[0].endswith("/forkserver.py")
if not is_driver:
    sys.modules["pyarrow"] = None  # type: ignore[assignment]  # as if it were not installed
    sys.meta_path.insert(0, AllowArrowForTheAnalysis)
    if not sys.argv[0].endswith("/monitor.py"):  # the autoscaler checks its configuration with them
        sys.modules["requests"] = ModuleType("requests")
        sys.modules["jsonschema"] = ModuleType("jsonschema")
