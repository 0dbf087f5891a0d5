"""Unpacks the values that an apiserver compresses, as it can since Kubernetes 1.38.

Such a *frame* consists of:

- the four bytes FRAME_MAGIC, and one byte for the algorithm;
- the CRC-32C of all other bytes, in four little-endian bytes;
- for algorithm 0, the plain value; for algorithm 1, its size as a varint, and raw DEFLATE.

Source: k8s.io/apiserver v0.38.0-rc.0, pkg/storage/value/compression.
"""

from __future__ import annotations

import zlib
from typing import Final

import google_crc32c

from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.read_fields import read_extent
from kvserver.limits import INFLATED_BYTES_MAX

FRAME_MAGIC: Final = b"\0k8s"
PLAIN: Final = 0
DEFLATE: Final = 1
CHECKSUM_START: Final = 5
HEADER_BYTES: Final = 9


def is_intact_frame(value: bytes) -> bool:
    """Whether the value is a frame with the right checksum."""
    if not value.startswith(FRAME_MAGIC):
        return False
    checksum: int = google_crc32c.value(value[:CHECKSUM_START] + value[HEADER_BYTES:])
    return value[CHECKSUM_START:HEADER_BYTES] == checksum.to_bytes(4, "little")


def decompress(value: bytes) -> bytes:
    """Return the content of a frame, and any other value unchanged. Raises ObjectError if the frame
    is damaged, has an unknown algorithm, or expands to more than INFLATED_BYTES_MAX."""
    if not value.startswith(FRAME_MAGIC):
        return value
    if not is_intact_frame(value):
        raise ObjectError("the compressed value is damaged; its checksum is wrong")
    algorithm = value[len(FRAME_MAGIC)]
    if algorithm == PLAIN:
        return value[HEADER_BYTES:]
    if algorithm != DEFLATE:
        raise ObjectError(f"the value is compressed with the unknown algorithm {algorithm}")
    try:
        # The size is encoded like that of a protobuf field whose tag is the header's last byte.
        start, plain_end = read_extent(value, HEADER_BYTES - 1)
        content = zlib.decompressobj(-zlib.MAX_WBITS).decompress(
            value[start:], INFLATED_BYTES_MAX + 1
        )
    except (ObjectError, zlib.error):
        raise ObjectError("the compressed value is malformed") from None
    if len(content) > INFLATED_BYTES_MAX:
        raise ObjectError(f"the compressed value expands to more than {INFLATED_BYTES_MAX} bytes")
    if len(content) != plain_end - start:
        raise ObjectError("the compressed value is malformed")
    return content
