"""The files of a received database need little space, on a real disk."""

from __future__ import annotations

import os
from pathlib import Path

from kvserver.rafthttp.received_files import SpooledImage
from kvserver.storage.filesystem import RealFileSystem

PART_BYTES = 1 << 18


def test_image_frees_the_space_of_the_parts_that_were_read_and_keeps_the_others(
    tmp_path: Path,
) -> None:
    image = SpooledImage(RealFileSystem(), str(tmp_path), 1)
    image.write(b"x" * 4 * PART_BYTES)
    for part in (3, 0, 1):
        image.read(image.handle, PART_BYTES, part * PART_BYTES)
    image.free_read_pages()
    assert os.fstat(image.handle).st_blocks * 512 < 2 * PART_BYTES
    assert image.read(image.handle, PART_BYTES, 2 * PART_BYTES) == b"x" * PART_BYTES
    image.remove()
