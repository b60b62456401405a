"""The persister on SQLite of docs/examples/persister.py, defined as a user's script would define it."""

from __future__ import annotations

from typing import Any

from tests.support.repository.blocks import DOCS

_code = (DOCS / "examples" / "persister.py").read_text().partition('if __name__ == "__main__":')[0]
_script: dict[str, Any] = {"__name__": "__main__"}
exec(_code, _script)
SqlitePersister: Any = _script["SqlitePersister"]
