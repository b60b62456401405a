"""Checks for the packages of the extra `analysis`, without importing them.

A user who has installed pandas without that extra may have an older version. pandas 2 would give wrong tables without
an error: for example, it adds a row for each category that does not occur.
"""

from __future__ import annotations

import re
from contextlib import suppress
from importlib.util import find_spec
from typing import Final

PACKAGES: Final = ("pandas", "pyarrow", "matplotlib")
PANDAS_MIN: Final = "3.1"
_ADVICE: Final = f"pip install --upgrade {' '.join(PACKAGES)}."


def require_packages() -> None:
    """Raises `ImportError` if any of the packages is missing, or if the installed pandas is too old."""
    from importlib import metadata  # noqa: PLC0415 - a slow import, which most commands do not need

    for name in PACKAGES:
        require_package(name)
    with suppress(metadata.PackageNotFoundError):  # a job's `py_modules` has no version
        if version := metadata.version("pandas"):
            require_pandas_version(version)


def require_package(name: str) -> None:
    """Raises `ImportError` if the package is missing."""
    if find_spec(name) is None:
        raise ImportError(f"The analysis needs {name}: {_ADVICE}", name=name)


def require_pandas_version(version: str) -> None:
    """Raises `ImportError` if this version of pandas is too old."""
    if _release(version) < _release(PANDAS_MIN):
        raise ImportError(f"The analysis needs pandas {PANDAS_MIN}, and found {version}: {_ADVICE}", name="pandas")


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
