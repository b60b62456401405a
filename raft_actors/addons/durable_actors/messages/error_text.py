"""Describes the exception of a message's method in one line, which is stored with the message for an operator."""

from __future__ import annotations

import os
import traceback

from raft_actors.errors import RaftActorsError


def error_text(failure: BaseException) -> str:
    """Returns the exception's class and its last line in the user's code, such as "KeyError (wallet.py:31)".

    The exception's text is added only for errors of raft-actors and for a missing method. Any other text may hold a
    password, which must not reach the store and its backups."""
    text = type(failure).__name__
    users_line = _last_line_of_user(failure)
    if users_line is not None:
        text += f" ({users_line})"
    is_missing_method = isinstance(failure, AttributeError) and users_line is None
    if isinstance(failure, RaftActorsError) or is_missing_method:
        text += f": {failure}"
    return text


def _last_line_of_user(failure: BaseException) -> str | None:
    """Returns the traceback's last line outside raft-actors and asyncio, such as "wallet.py:31", if there is one."""
    last_line = None
    for frame, line_number in traceback.walk_tb(failure.__traceback__):
        module = frame.f_globals.get("__name__", "")
        if not module.startswith(("raft_actors.", "asyncio.")):
            last_line = f"{os.path.basename(frame.f_code.co_filename)}:{line_number}"
    return last_line
