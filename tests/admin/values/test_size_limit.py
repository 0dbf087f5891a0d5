"""The limit on decompressed content, and the shortcuts that save work without showing a secret."""

from __future__ import annotations

import base64
import gzip
import json

import pytest

from kvserver.admin.secrets import secret_masks
from kvserver.admin.secrets.secret_masks import MASK, harmless_length, masked
from kvserver.admin.values.size_limit import TooLarge, limited
from kvserver.admin.values.value_diff import differences

FILLER = [{"key": "job", "n": number} for number in range(300)]
TEXT_FILLER = b"filler: some more words\n" * 100


def document(**fields) -> bytes:
    return json.dumps(fields).encode()


def test_limit_counts_each_compressed_part_of_a_text_once() -> None:
    parts = [base64.b64encode(gzip.compress(b"%d " % n + TEXT_FILLER[:2000])) for n in range(3)]
    text = b"first: %b\nsecond: %b\nthird: %b\npassword: x\n" % tuple(parts)
    with limited(7000):
        assert MASK in masked(text) and MASK in masked(text)
    with pytest.raises(TooLarge), limited(5000):
        masked(text)
    assert MASK in masked(text)


def test_field_named_key_does_not_cause_parsing(monkeypatch) -> None:
    monkeypatch.setattr(secret_masks, "read_document", pytest.fail)
    assert masked(document(more=FILLER)) == document(more=FILLER)


@pytest.mark.parametrize(
    "value",
    [
        document(password="hunter2", more=FILLER),
        document(secrets={"db": "hunter2"}, more=FILLER),
        document(apiKeys=["hunter2"], more=FILLER),
        document(value="hunter2", more=FILLER, name="DB_PASSWORD"),
        document(data={"db": "hunter2"}, more=FILLER, kind="Secret"),
        document(url="postgres://app:hunter2@db/app", more=FILLER),
        document(url="app:hunter2" + "x" * 900 + "@tcp(db)/app", more=FILLER),
        document(header="Bearer hunter2hunter2hunter2", more=FILLER),
        document(pem="-----BEGIN PRIVATE KEY-----\nhunter2", more=FILLER),
        document(PIN="hunter2", more=FILLER).replace(b"PIN", rb"\u0070assword"),
        document(url="app:hunter2@db", more=FILLER).replace(b"@", rb"\u0040"),
        b"stringData:\n  db: hunter2\n" + TEXT_FILLER + b"kind: Secret\n",
        b"hunter2\0" + TEXT_FILLER + b"password",
    ],
    ids=lambda value: repr(value[:30]),
)
def test_harmless_start_ends_before_a_secret(value: bytes) -> None:
    assert b"hunter2" not in masked(value)
    assert harmless_length(value, 160) <= value.index(b"hunter2")


def test_start_is_harmless_only_if_it_is_plain() -> None:
    content = document(more=FILLER, password="hunter2")
    assert harmless_length(content, 160) == 160
    assert harmless_length(base64.b64encode(content), 160) == 0
    assert harmless_length(base64.encodebytes(content), 160) == 0


def test_structure_reveals_a_secret_in_large_yaml() -> None:
    value = b"secrets:\n  db: hunter2\nnotes: " + b"x" * 300_000
    assert b"hunter2" not in masked(value)


@pytest.mark.parametrize("rest", [b"a:", b"a:,"])
def test_address_is_masked_before_a_long_word_of_colons(rest: bytes) -> None:
    tail = b"@tcp(db)/x " + rest * 100_000
    assert masked(b"u:p" + tail) == b"u:" + MASK + tail


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ('{"a": [1]}', '{"a": ["1"]}', 'a[0]: 1 → "1"'),
        ('{"a": 1}', '{"a": true}', "a: 1 → true"),
        ('{"a": 1.0}', '{"a": 1.00}', "a: 1.0 → 1.00"),
        ('{"a": null}', "{}", "a: removed null"),
        ("{}", '{"a": ""}', 'a: added ""'),
        ('{"a": true, "b": null, "c": 1}', "a: true\nb:\nc: 2", "c: 1 → 2"),
    ],
)
def test_quick_comparison_of_json_tells_types_apart(old: str, new: str, expected: str) -> None:
    assert list(map(str, differences(old, new))) == [expected]
