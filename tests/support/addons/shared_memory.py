"""Values whose parts share memory, and a check that a restart changes nothing about what a write reaches."""

from __future__ import annotations

from typing import Any

from tests.support.addons.boxes import box


def shown(value: Any) -> Any:
    """The type, the items, and whether they can be written."""
    if hasattr(value, "to_csv"):
        return value.to_csv()
    is_writable = value.flags.writeable if hasattr(value, "flags") else not getattr(value, "readonly", False)
    return type(value).__name__, value.tolist() if hasattr(value, "tolist") else repr(value), is_writable


def executed(code: str, modules: dict[str, Any], names: dict[str, Any]) -> dict[str, Any]:
    """Runs the code with these variables, and returns what they show. A variable `_` is not kept."""
    exec(code, dict(modules), names)
    names.pop("_", None)
    return {name: shown(value) for name, value in names.items()}


def assert_writes_reach_the_same(case: str, place: str, modules: dict[str, Any]) -> None:
    """`case`: "code that makes variables => a write => ...". A restart precedes each write, and follows the last."""
    make, *writes = case.split(" => ")
    plain: dict[str, Any] = {}
    for names in (plain, saved := {}):
        executed(make, modules, names)
    box().keep(dict(reversed(saved.items())) if place == "reversed" else saved, place)
    for write in (*writes, "pass"):
        seen = box().run(lambda self, write=write: executed(write, modules, self.kept(place)))
        assert seen == executed(write, modules, plain), write
