"""`Found`, the exception that a failed check of the storage campaigns raises, and two helpers for it."""

from __future__ import annotations

import traceback


class Found(Exception):
    """A check has failed. This is not an `AssertionError`, to keep it apart from the product's own assertions."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(f"{rule}: {text}")
        self.rule = rule
        self.text = text


def expect(holds: bool, rule: str, text: str) -> None:
    """Raise `Found` unless it holds."""
    if not holds:
        raise Found(rule, text)


def trace(failure: BaseException) -> str:
    """Where an exception came from, its last calls only."""
    return "".join(traceback.format_exception(failure)[-6:])
