"""Builds bbolt images in memory."""

from __future__ import annotations

from collections.abc import Iterable

from kvserver.storage.backend.api import Pair
from kvserver.storage.bbolt.format import PAGE_BYTES
from kvserver.storage.bbolt.writer import ImageWriter


def write_image(
    buckets: Iterable[tuple[bytes, Iterable[Pair]]], page_bytes: int = PAGE_BYTES
) -> bytes:
    """Return an image with these buckets, which must be in the order of their names."""
    writer = ImageWriter(page_bytes)
    for name, pairs in buckets:
        writer.begin(name)
        writer.add(pairs)
        writer.end()
    metas = writer.finish()
    return metas + writer.take()[len(metas) :]
