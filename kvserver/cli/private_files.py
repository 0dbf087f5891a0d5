"""Files with keys and values: only their owner can read them."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

MODE = 0o600


def create_private(path: str) -> int:
    """The descriptor of a new file. An existing file or symbolic link is removed instead of opened,
    because another user may have put it there."""
    with suppress(FileNotFoundError):
        os.unlink(path)
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, MODE)


@contextmanager
def replacing(path: str) -> Iterator[BinaryIO]:
    """A file that replaces `path` when the block ends, and is removed after an error."""
    partial = f"{path}.part"
    descriptor = create_private(partial)
    try:
        with os.fdopen(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(descriptor)
        os.replace(partial, path)
    except BaseException:
        os.unlink(partial)
        raise
