"""A griffe extension that shows the store's calls as their callers see them (kv/calls.py makes them at run time)."""

from __future__ import annotations

import re
import textwrap
from typing import Any

import griffe

TWINS = {
    "awaited": "The same as [`{}`][{}], for a coroutine.",
    "submitted": "Starts [`{}`][{}] and returns its future.",
}
EXAMPLE = re.compile(r"^(Examples?:\n)((?:(?:    .*)?(?:\n|$))+)", re.MULTILINE)


def fenced(example: re.Match[str]) -> str:
    if "```" in example[2] or ">>>" in example[2]:
        return example[0]
    return "Example:\n" + textwrap.indent(f"```python\n{textwrap.dedent(example[2]).strip()}\n```\n\n", "    ")


class Signatures(griffe.Extension):
    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        """An example is code. What `__init__` assigns to an attribute is no concern of its reader."""
        if obj.docstring:
            obj.docstring.value = EXAMPLE.sub(fenced, obj.docstring.value)
        if isinstance(obj, griffe.Attribute) and obj.labels == {"instance-attribute"}:
            obj.value = None

    def on_function_instance(self, *, func: griffe.Function, **_: Any) -> None:
        """A `blocking` method is no coroutine, and returns the `T` of `TimedRequest[T]`."""
        if any(str(decorator.value) == "blocking" for decorator in func.decorators):
            func.labels.discard("async")
            if str(func.returns).startswith("TimedRequest["):
                func.returns = func.returns.slice

    def on_class_members(self, *, cls: griffe.Class, **_: Any) -> None:
        """Turns `get = awaited(Client.get)` and `submit_get = submitted(get)` into methods."""
        for name, member in list(cls.members.items()):
            call = member.value if isinstance(member, griffe.Attribute) else None
            if not isinstance(call, griffe.ExprCall) or (kind := str(call.function)) not in TWINS:
                continue
            target = str(call.arguments[0])
            source = (cls.parent if "." in target else cls)[target]
            future = griffe.ExprSubscript(griffe.ExprName("Future"), source.returns)
            twin = griffe.Function(
                name,
                lineno=member.lineno,
                parameters=source.parameters,
                returns=source.returns if kind == "awaited" else future,
                docstring=griffe.Docstring(TWINS[kind].format(target, source.path)),
            )
            if kind == "awaited":
                twin.labels.add("async")
            cls.set_member(name, twin)
