"""Warns of a saved attribute that looks like a secret, such as `self.api_key`.

Every client of the store can read a saved attribute, and the value stays in logs, archives and backups. The check is a
guess from names, so it only warns.

It finds a `SecretStr` or `SecretBytes`, and a `str` whose name ends in `api_key`, `password` or `secret`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from raft_actors.addons.durable_actors.process.advice import warn_once

SECRET_SUFFIXES: Final = ("api_key", "password", "secret")
SECRET_CLASSES: Final = ("SecretStr", "SecretBytes")
"""Pydantic's classes, which hide their value from `repr`, but not from a pickle."""


def warn_of_secrets(class_name: str, attributes: Mapping[str, Any], classes: Iterable[type]) -> None:
    """Warns once for each such attribute. `classes`: those of the pickled objects, at any depth."""
    subjects = []
    for name, value in attributes.items():
        has_secret_name = type(value) is str and name.lower().endswith(SECRET_SUFFIXES)
        if has_secret_name or type(value).__name__ in SECRET_CLASSES:
            subjects.append(f"{class_name}.{name}")
    if not subjects:  # no attribute is itself a secret, so look deeper inside the attributes
        subjects = [f"a {cls.__name__} inside {class_name}" for cls in classes if cls.__name__ in SECRET_CLASSES]
    for subject in subjects:
        warn_once("%s is saved, so the store's clients and backups can read it: list a secret in transient=", subject)
