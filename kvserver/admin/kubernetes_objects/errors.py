"""The exception for Kubernetes objects that can't be decoded or encoded."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class ObjectError(ValueError):
    """A Kubernetes object can't be decoded or encoded. The message includes the field's path."""

    def __init__(self, reason: str, path: str = "") -> None:
        super().__init__(f"{path}: {reason}" if path else reason)
        self.reason = reason
        self.path = path

    def within(self, name: str) -> ObjectError:
        """Return a copy of this error with the field `name` prepended to its path."""
        separator = "." if self.path and not self.path.startswith("[") else ""
        return ObjectError(self.reason, name + separator + self.path)


@contextmanager
def limited_nesting() -> Iterator[None]:
    """Convert a RecursionError caused by deeply nested input into an ObjectError."""
    try:
        yield
    except RecursionError:
        raise ObjectError("the object is nested too deeply") from None
