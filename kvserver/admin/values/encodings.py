"""Removes compression and base64 from values, with a limit on the size of the result."""

from __future__ import annotations

import base64
import gzip
import io
import zlib

from kvserver.admin.kubernetes_objects.objects import try_decompress
from kvserver.admin.values.size_limit import count_unpacked
from kvserver.limits import INFLATED_BYTES_MAX

GZIP_MAGIC = b"\x1f\x8b"
BLOCK_BYTES = 256 * 1024
BASE64_BYTES_MIN = 8
"""Shorter values are too often valid base64 by accident."""


def from_frame(value: bytes) -> bytes:
    """Decompress a value that Kubernetes has compressed. Return any other value itself."""
    plain = try_decompress(value)
    if plain is not value:
        count_unpacked(value, len(plain))
    return plain


def from_gzip(value: bytes) -> bytes | None:
    """Decompress a value, or return None if it isn't intact gzip. Content longer than
    INFLATED_BYTES_MAX is cut off one byte after that limit, so the caller can tell that it is
    incomplete."""
    content, is_intact = read_gzip(value, INFLATED_BYTES_MAX + 1)
    return content if is_intact else None


def read_gzip(value: bytes, bytes_max: int) -> tuple[bytes, bool]:
    """Decompress up to `bytes_max`, or up to the first damage. Return the content, and whether the
    value was intact gzip up to there."""
    if not value.startswith(GZIP_MAGIC):
        return b"", False
    content = bytearray()
    is_intact = True
    try:
        with gzip.GzipFile(fileobj=io.BytesIO(value)) as file:
            while piece := file.read1(min(BLOCK_BYTES, bytes_max - len(content))):
                content += piece
    except (OSError, EOFError, zlib.error):
        is_intact = False
    count_unpacked(value, len(content))
    return bytes(content), is_intact


def from_base64(value: bytes) -> bytes | None:
    """Decode standard or URL-safe base64, which may have line breaks. None if it is neither."""
    letters = value.translate(bytes.maketrans(b"-_", b"+/"), b"\r\n")
    if len(letters) < BASE64_BYTES_MIN:
        return None
    try:
        return base64.b64decode(letters + b"=" * (-len(letters) % 4), validate=True)
    except ValueError:
        return None
