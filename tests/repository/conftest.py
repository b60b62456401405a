"""The fixture `ours`: the product's source files, parsed once."""

from __future__ import annotations

import gc

import pytest

from tests.support.repository.sources import Sources, read_tree


@pytest.fixture(scope="session")
def ours() -> Sources:
    """All files of our packages. Their syntax trees stay to the end, so the garbage collector need not walk them."""
    sources = read_tree()
    for file in sources.files:
        assert file.nodes
        gc.freeze()
    return sources
