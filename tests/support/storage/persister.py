"""The persister on SQLite that docs/guide/state-machine.md shows, defined as a user's script would define it."""

from __future__ import annotations

from typing import Any

from tests.support.repository.blocks import DOCS, each_block

_PAGE = DOCS / "guide" / "state-machine.md"
[_code] = [each for each in each_block(_PAGE, "python") if "class SqlitePersister" in each]
_script: dict[str, Any] = {"__name__": "__main__"}
exec(_code, _script)
SqlitePersister: Any = _script["SqlitePersister"]
