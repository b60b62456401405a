"""Warns of a saved attribute that looks like a secret, such as `self.api_key`.

Every client of the store can read a saved attribute, and the value stays in logs, archives and backups. The check is a
guess from names, so it only warns.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from raft_actors.kv.durable_actors.process.advice import warn_once

SECRET_SUFFIXES: Final = ("api_key", "password", "secret")
SECRET_CLASSES: Final = ("SecretStr", "SecretBytes")
"""Pydantic's classes, which hide their value from `repr`, but not from a pickle."""


def warn_of_secrets(class_name: str, attributes: Mapping[str, Any], classes: Iterable[type]) -> None:
    """Warns once for each such attribute. `classes`: those of the pickled objects, at any depth."""
    subjects = [
        f"{class_name}.{name}"
        for name, value in attributes.items()
        if (name.lower().endswith(SECRET_SUFFIXES) if type(value) is str else type(value).__name__ in SECRET_CLASSES)
    ]
    # If no attribute is itself a secret, warn of any secret class deeper inside the attributes.
    for subject in subjects or [f"a {x.__name__} inside {class_name}" for x in classes if x.__name__ in SECRET_CLASSES]:
        warn_once("%s is saved, so the store's clients and backups can read it: list a secret in transient=", subject)
