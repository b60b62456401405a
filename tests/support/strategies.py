"""Hypothesis strategies that several folders use."""

from __future__ import annotations

from typing import Final

from hypothesis import strategies as st

CHARACTERS: Final = st.characters(exclude_categories=["Cs"])
"""All characters that UTF-8 can encode, which is all but the surrogates. Pass this to `st.text`. Its default is the
same set, but in a fresh clone Hypothesis takes seconds to find that set, by encoding every character."""
