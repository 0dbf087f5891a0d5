"""Stores user and role names that are too long to be LMDB keys. etcd accepts such names
(spec/bbolt.md §3.2.7), so Keydeck must be able to store them.

An LMDB key has at most 511 bytes. So a longer name is shortened to its first 479 bytes, followed by
its SHA-256 (32 bytes). The full name is the first field of the row's value. Only this module sees
the shortened keys."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from typing import Final

from google.protobuf.message import DecodeError

from kvserver.proto import auth_pb2
from kvserver.storage.backend.api import Pair
from kvserver.storage.backend.tables import AUTH_ROLES, AUTH_USERS

STORED_KEY_BYTES_MAX: Final = 511
"""The maximum length of a key in LMDB."""
DIGEST_BYTES: Final = hashlib.sha256().digest_size
PREFIX_BYTES: Final = STORED_KEY_BYTES_MAX - DIGEST_BYTES
NAMED_TABLES: Final = (AUTH_USERS, AUTH_ROLES)


def stored_key(name: bytes) -> bytes:
    """Return the LMDB key for a name: the name itself, or its shortened form if it is too long."""
    if len(name) <= STORED_KEY_BYTES_MAX:
        return name
    return name[:PREFIX_BYTES] + hashlib.sha256(name).digest()


def full_names(pieces: Iterable[list[Pair]]) -> Iterator[list[Pair]]:
    """Yield the rows of a user or role table, sorted, with shortened names restored in full."""
    same_prefix: list[Pair] = []
    """Rows whose shortened names have the same prefix. They are collected to sort them by full
    name."""
    for piece in pieces:
        rows: list[Pair] = []
        for key, record in piece:
            if same_prefix:
                first_name, _ = same_prefix[0]
                if not key.startswith(first_name[:PREFIX_BYTES]):
                    rows += sorted(same_prefix)
                    same_prefix = []
            if len(key) >= PREFIX_BYTES:
                same_prefix.append((full_name(key, record), record))
            else:
                rows.append((key, record))
        yield rows
    if same_prefix:
        yield sorted(same_prefix)


def full_name(key: bytes, record: bytes) -> bytes:
    """Return the user or role name of a row, whose `key` may be a shortened form of the name."""
    if len(key) < STORED_KEY_BYTES_MAX:
        return key
    try:
        name = auth_pb2.User.FromString(record).name  # a role has its name in the same field
    except DecodeError:
        return key
    return name if stored_key(name) == key else key
