"""A pytest plugin that divides the quick tests in two, so that CI runs each half once.

`--only=store` runs in the copy of tests/store_alone.py, and `--only=built-on-store` in the whole repository.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

BUILT_ON_THE_STORE: Final = (
    "tests/unit/kv/durable_actors/*",
    "tests/unit/optuna/*",
    "tests/unit/serve/*",
    "tests/integration/cluster/test_durable_*",
    "tests/integration/cluster/test_entities.py",
)
"""No other quick test may use durable actors, Serve tasks or Optuna's journal."""
IN_BOTH: Final = ("tests/unit/cli/test_cli_rejections.py", "tests/unit/kv/test_errors.py")
"""These check every command and every error that the package has, so they check more in the whole repository."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--only", choices=("store", "built-on-store"), help="only this half of the quick tests")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    half = config.getoption("only")
    if half is None or any(map(collection_path.match, IN_BOTH)):
        return None
    if half == "store":
        # A folder is ignored as a whole, or pytest would import its conftest.py.
        path = collection_path / "conftest.py" if collection_path.is_dir() else collection_path
        return _is_built_on_the_store(path) or None
    return (collection_path.match("test_*.py") and not _is_built_on_the_store(collection_path)) or None


def _is_built_on_the_store(path: Path) -> bool:
    return any(map(path.match, BUILT_ON_THE_STORE))
