"""The version of this distribution, in the one place that the package and its builder both read.

Never:  anything that imports something.
"""

from typing import Final

__version__: Final = "1.1.0.dev0"
