"""The base class of objects that a `with` block closes."""

from typing import Self


class Closing:
    """Gives a class with a `close` method its `with` block."""

    def close(self) -> None:
        raise NotImplementedError

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
