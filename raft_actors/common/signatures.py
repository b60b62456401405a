"""Deals with annotations that cannot be evaluated, such as `other: Account` inside the class `Account`.

Python evaluates an annotation only when something reads it, so a correct program may have such annotations.
"""

from __future__ import annotations

import inspect
import traceback
from annotationlib import Format
from functools import partial
from typing import Final

signature_of: Final = partial(inspect.signature, annotation_format=Format.FORWARDREF)  # noqa: TID251
"""Is `inspect.signature`, without its `NameError` for such an annotation."""


def annotation_advice(failure: BaseException) -> str | None:
    """Returns the cure if cloudpickle has failed on such an annotation, and None for any other failure."""
    functions = [frame.f_code.co_name for frame, _line in traceback.walk_tb(failure.__traceback__)]
    if not isinstance(failure, NameError) or not any(name.startswith("__annotate") for name in functions):
        return None
    return (
        f"define {failure.name}, which an annotation names, at run time too, or begin that annotation's file with "
        "`from __future__ import annotations`"
    )
