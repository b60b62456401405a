"""The fixture `ours`: the product's source files, parsed once."""

from __future__ import annotations

import pytest

from tests.support.repository.sources import Sources, read_tree


@pytest.fixture(scope="session")
def ours() -> Sources:
    """All files of our packages."""
    return read_tree()
