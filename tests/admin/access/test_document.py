"""The document of `kvctl auth export`, and mistakes in it."""

from __future__ import annotations

import io
import json
import random

import pytest
import yaml

from kvserver.admin.access.document import read_access_file, yaml_of
from kvserver.admin.access.model import KINDS, Directory, Permission
from kvserver.admin.imports.key_syntax import KeyFileError
from kvserver.client.key_ranges import prefix_end
from kvserver.limits import AUTH_NAME_BYTES_MAX

SAMPLE = """\
roles:
  shop:
  - permission: readwrite
    prefix: /shöp/
users:
  checkout: [shop]
"""


def read(text):
    return read_access_file(io.BytesIO(text if isinstance(text, bytes) else text.encode()))


@pytest.mark.parametrize(
    "saved",
    [
        SAMPLE.replace("\n", "\r\n"),
        SAMPLE.encode("utf-8-sig"),
        SAMPLE.encode("utf-16"),
        f"# Reviewed\n---\n{SAMPLE}\n...\n",
        json.dumps(yaml.safe_load(SAMPLE)),
        json.dumps(yaml.safe_load(SAMPLE), indent="\t"),
    ],
)
def test_file_gives_the_same_result_however_it_is_saved(saved):
    assert read(saved).directory == Directory(
        {"shop": (Permission("/shöp/".encode(), "/shöp0".encode(), "readwrite"),)},
        {"checkout": frozenset({"shop"})},
    )


@pytest.mark.integration
def test_random_export_is_read_back_unchanged():
    rng = random.Random(1)
    pieces = [
        "a",
        "/",
        " ",
        "null",
        "007",
        "no",
        ": ",
        "#",
        "\n",
        "\0",
        "\x85",
        "\u2028",
        "é",
        "<<",
    ]

    def text():
        return "".join(rng.choices(pieces, k=rng.randint(1, 3)))

    def permission():
        key = text().encode() + rng.choice([b"", b"\xff"])
        end = rng.choice([b"", b"\0", prefix_end(key), key + b"z"])
        return Permission(key, end, rng.choice(KINDS))

    for _ in range(300):
        role = text()
        directory = Directory({role: (permission(),)}, {text(): frozenset({role})})
        assert read(yaml_of(directory)).directory == directory


def test_ignored_permission_of_an_old_etcd_does_not_become_access_to_all_keys():
    exported = yaml_of(Directory({"old": (Permission(b"", b"\0", "read"),)}, {}))
    assert read(exported).directory.roles == {"old": ()}


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("readwrite", "rw", "line 3: permission must be read, write or readwrite"),
        ("permission: readwrite\n    ", "", "line 3: the field permission is missing"),
        ("prefix:", "prefx:", "line 4: unknown field 'prefx'"),
        (" /shöp/", "", "line 4: prefix must be a string"),
        ("prefix: /shöp/", "key: ''", "line 4: key must not be empty"),
        ("prefix: /shöp/", "prefix_base64: '%'", "line 4: prefix_base64 is not valid base64"),
        ("/shöp/", "/a\n    prefix_base64: YQ==", "line 5: a permission can't have both"),
        ("/shöp/", "/a\n    key: /a", "line 3: a permission needs exactly one of"),
        ("prefix: /shöp/", "key: b\n    range_end: a", "line 3: range_end must be greater"),
        ("  shop:", "  root:", "line 3: the role root always has full access"),
        ("[shop]", "shop", "line 6: the roles of 'checkout' must be a list"),
        ("[shop]", "", "line 6: the roles of 'checkout' must be a list"),
        ("[shop]", "\n  - {a: b}", "line 7: expected the name of a user or role"),
        ("[shop]", "[shop]\n  checkout: []", "line 7: 'checkout' occurs twice in users"),
        ("[shop]", "[]\nwithout_password: [x]", "line 7: 'x' is in without_password, but not"),
        ("users:", "user:", "line 5: unknown field 'user'"),
        ("  checkout: [shop]\n", "", "line 5: users must be a mapping"),
        ("users:\n  checkout: [shop]\n", "", "the file has no field users"),
        ("    prefix", "\tprefix", "line 4: invalid YAML"),
        (SAMPLE, "", "the file is empty"),
    ],
)
def test_mistake_is_reported_with_its_line(old, new, message):
    with pytest.raises(KeyFileError) as raised:
        read(SAMPLE.replace(old, new))
    assert str(raised.value).startswith(message)


def test_name_may_be_as_long_as_the_server_allows():
    name = "x" * AUTH_NAME_BYTES_MAX
    assert name in read(yaml_of(Directory({}, {name: frozenset()}))).directory.users
    with pytest.raises(KeyFileError, match="line 3: a name must be at most"):
        read(yaml_of(Directory({}, {name + "x": frozenset()})))


def test_password_in_the_file_is_refused_and_not_repeated():
    with pytest.raises(KeyFileError) as raised:
        read(SAMPLE.replace("[shop]", "{password: hunter2}"))
    assert "hunter2" not in str(raised.value)


def test_name_that_yaml_1_2_takes_for_a_number_is_quoted() -> None:
    text = yaml_of(Directory({"1e3": ()}, {"089": frozenset({"1e3"})}))
    assert text == "roles:\n  '1e3': []\nusers:\n  '089':\n  - '1e3'\n"
