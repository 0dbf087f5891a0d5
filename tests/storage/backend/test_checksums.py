"""The checksums of rows, which are verified one at a time or together."""

from __future__ import annotations

import random

import pytest

from kvserver.errors import DamagedDatabase
from kvserver.storage.backend.checksums import CHECKSUMS, JOINED_BYTES_MAX
from kvserver.storage.backend.tables import KEY


def test_rows_verified_together_are_accepted_only_if_each_row_is_intact() -> None:
    rng, checksum = random.Random(1), CHECKSUMS[KEY]
    for _ in range(1000):
        keys = [rng.randbytes(17) for _ in range(rng.randint(1, 5))]
        values = [rng.randbytes(rng.choice([0, 1, 50, JOINED_BYTES_MAX])) for _ in keys]
        stored = [checksum.seal(key, value, 7) for key, value in zip(keys, values, strict=True)]
        for _ in range(rng.randrange(3)):
            column = rng.choice([keys, stored])
            at = rng.randrange(len(column))
            changed = bytearray(column[at])
            changed[rng.randrange(len(changed))] ^= 1 << rng.randrange(8)
            column[at] = rng.choice([bytes(changed), column[at][:-1], rng.choice(column)])
        if all(map(checksum.is_intact, keys, stored)):
            assert checksum.values(keys, stored) == list(map(checksum.value, keys, stored))
        else:
            with pytest.raises(DamagedDatabase):
                checksum.values(keys, stored)
