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


def require_packages(*names: str) -> None:
    """Raises `ImportError` if one of these packages is missing, or if the installed pandas is too old."""
    from importlib import metadata  # noqa: PLC0415 - a slow import, which most commands are spared

    advice = f"pip install --upgrade {' '.join(PACKAGES)}."
    for name in names:
        if find_spec(name) is None:
            raise ImportError(f"The analysis needs {name}: {advice}", name=name)
    pandas = next(iter(metadata.distributions(name="pandas")), None)
    if pandas is not None and _release(pandas.version) < _release(PANDAS_MIN):
        raise ImportError(
            f"The analysis needs pandas {PANDAS_MIN}, and found {pandas.version}: {advice}", name="pandas"
        )


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]
