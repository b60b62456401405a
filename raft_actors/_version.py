"""The version of this distribution. The package and its build backend both read it, so this file imports nothing."""

from typing import Final

__version__: Final = "4.1.0"
