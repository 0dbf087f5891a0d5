"""The checks of a database's records, which `kvutl check` and `snapshot verify` share."""

import tracemalloc
from collections.abc import Iterable
from types import SimpleNamespace

import pytest

from kvserver.proto.kv_pb2 import KeyValue
from kvserver.storage.backend.tables import KEY
from kvserver.tools.kvutl.check import check_records


def put(key: bytes, revision: int, created: int, version: int, lease: int = 0) -> KeyValue:
    return KeyValue(
        key=key, mod_revision=revision, create_revision=created, version=version, lease=lease
    )


def problems(puts: Iterable[KeyValue], *, is_backup: bool = False) -> list[str]:
    rows = (
        [(kv.mod_revision.to_bytes(8) + b"_" + bytes(8), kv.SerializeToString())] for kv in puts
    )
    database = SimpleNamespace(format="", buckets=lambda: [KEY], items=lambda _: rows)
    return list(check_records(database, is_backup=is_backup))


def test_record_is_compared_with_the_previous_one_of_its_key() -> None:
    puts = [put(b"a", 2, 2, 1), put(b"b", 3, 3, 1), put(b"a", 4, 2, 3), put(b"b", 5, 2, 2)]
    assert problems(puts) == [
        "Revision 4: version 3 follows version 1",
        "Revision 5: the create_revision should be 3",
    ]


def test_missing_lease_matters_only_in_the_newest_record() -> None:
    puts = [put(b"a", 2, 2, 1, lease=7), put(b"b", 3, 3, 1, lease=7), put(b"a", 4, 2, 2)]
    assert problems(puts) == ['The key "b" has the lease 7, which doesn\'t exist']


def test_missing_lease_in_a_backup_is_a_warning(capsys) -> None:
    assert not problems([put(b"a", 2, 2, 1, lease=7)], is_backup=True)
    assert 'Warning: The key "a" has the lease 7' in capsys.readouterr().err


@pytest.mark.integration
def test_keys_are_not_kept_in_memory() -> None:
    tracemalloc.start()
    try:
        assert not problems(put(b"%1000d" % number, number, number, 1) for number in range(2, 2000))
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()
