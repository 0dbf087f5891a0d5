"""The error of this package."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class ObjectError(ValueError):
    """The input is no Kubernetes object that can be read or written; the message says where."""

    def __init__(self, reason: str, path: str = "") -> None:
        super().__init__(f"{path}: {reason}" if path else reason)
        self.reason = reason
        self.path = path

    def within(self, name: str) -> ObjectError:
        """The same error, seen from the object that contains `name`."""
        separator = "." if self.path and not self.path.startswith("[") else ""
        return ObjectError(self.reason, name + separator + self.path)


@contextmanager
def limited_nesting() -> Iterator[None]:
    """Decorates the functions that follow the nesting of their input."""
    try:
        yield
    except RecursionError:
        raise ObjectError("the object is nested too deeply") from None
