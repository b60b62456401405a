"""Checks for the packages of the extra `analysis`, without importing them.

A user may have installed them without that extra, and so without its bounds. pandas 2 would give wrong tables in
silence: for example, it adds a row for each category that does not occur.
"""

from __future__ import annotations

import re
from importlib.util import find_spec
from typing import Final

PACKAGES: Final = ("pandas", "pyarrow", "matplotlib")
PANDAS_MIN: Final = "3.1"
_ADVICE: Final = f"pip install --upgrade {' '.join(PACKAGES)}."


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
