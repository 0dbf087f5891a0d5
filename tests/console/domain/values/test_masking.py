"""Which values count as secrets, and what remains visible of them."""

from __future__ import annotations

import base64
import gzip
import json

import pytest

from console.domain.values.diff import compare_bytes
from console.domain.values.masking import masked, masked_pair
from console.domain.values.value_summary import summary_of
from kvserver.admin.kubernetes_objects.objects import encode
from kvserver.admin.secrets.secret_masks import MASK, has_secrets, labelled

CONTAINER = {"name": "app", "env": [{"name": "DB_PASSWORD", "value": "hunter2"}]}
POD = {"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [CONTAINER], "nodeName": "node-1"}}
SECRETS = [
    b'{"host": "db", "password": "a\\"b hunter2"}',
    b'{"dbPassword":"hunter2"}',
    b'{"password":\n  "hunter2"}',
    b'{"passwords": ["a]", "hunter2"]}',
    b'{"inner": "{\\"token\\":\\"hunter2\\"}"}',
    b'{"name": "DB_PASSWORD", "value": "hunter2"}',
    b'{"url": "postgres://app:p@hunter2@db/shop"}',
    b'{"pem": "-----BEGIN PRIVATE KEY-----\\nhunter2\\n-----END PRIVATE KEY-----"}',
    b'{"data": {"a": "hunter2", "b": "' + b"x" * 900 + b'"}, "kind": "Secret"}',
    b"db:\n  password: two words, hunter2\n  port: 1\n",
    b"api_key: |\n  first\n  hunter2\nport: 1\n",
    b"AWS_SECRET_ACCESS_KEY=hunter2\r\nREGION=eu\r\n",
    b'{"dbPass":"hunter2"}',
    b'{"passwords": {"al": "}", "bob": "hunter2"}}',
    b"db:\n  passwords:\n    al: x\n\n    bob: hunter2\n  port: 1\n",
    b"passwords:\n  # old\n  - a\n\n  - hunter2\n",
    b"password={noop}hunter2",
    b"shop:hunter2@tcp(mysql:3306)/shop",
    b"shop:hunter2@tcp6([::1]:3306)/shop",
    b"shop:hunter2@(mysql:3306)/shop",
    b"shop:hunter2@/shop",
    b"DBPASS=hunter2",
    b'{"dsn": "shop:hunter2@unix(/run/mysql.sock)/shop"}',
    b'[db]\npass = "hunter2"\n',
    b"SECRET_KEY_BASE=hunter2\nAPP_KEY=hunter2",
    b"<password>hunter2</password>",
    b"ghp_hunter2aaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
    b"certificate\n-----BEGIN RSA PRIVATE KEY-----\nhunter2\n",
    b"\x81\xa8password\xa7hunter2",
    base64.b64encode(b'{"password": "hunter2"}'),
    base64.b64encode(gzip.compress(b"token=hunter2")),
    encode({"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": "password=hunter2"}}),
    b"user:hunter2@host",
    b"shop:hunter2@db:3306/shop",
    b"DSN=shop:a/b@hunter2@[::1]:5432",
    b'{"dsn": "shop:hunter2@db.example/shop"}',
    encode(POD)[:-3],
    gzip.compress(encode(POD)[:-3]),
    b"\x0a\x07DB_PASS\x12\x07hunter2",
]


@pytest.mark.parametrize("value", SECRETS, ids=range(len(SECRETS)))
def test_secret_in_a_value_is_masked(value: bytes) -> None:
    assert b"hunter2" not in masked(value) and MASK in masked(value)
    assert "hunter2" not in summary_of(value).text
    assert "hunter2" not in str(compare_bytes(b"", value))


def test_masked_json_stays_valid_and_keeps_its_other_fields() -> None:
    shown = json.loads(masked(b'{"token": 1234, "secret": "x", "port": 5432}'))
    assert shown == {"token": MASK.decode(), "secret": MASK.decode(), "port": 5432}


@pytest.mark.parametrize(
    "value",
    [
        b'{"token_ttl": 30, "max_tokens": 5, "password": "", "secret": null, "useToken": true}',
        b"secret:\n  secretName: db\n",
        b"https://example.com:8443/a@b",
        b"bypass = true\ncompass=north",
        b"shop@tcp(mysql:3306)/shop",
        b"mailto:ops@example.com",
        b"owner: ops@example.com",
        b"nginx:1.27@sha256:0123abcd",
        b"localhost:5173/@vite/client",
        b"\x0a\x04port\x12\x045432",
        b"http://localhost:5173/@/components",
        b"-----BEGIN CERTIFICATE-----\nabc\n-----END CERTIFICATE-----",
    ],
)
def test_ordinary_value_is_not_masked(value: bytes) -> None:
    assert not has_secrets(labelled(b"/app/token_ttl", value))


@pytest.mark.parametrize(
    "key", [b"/db/password", b"/db/pass", b"/a/secrets/db", b"/tls.key", b"a:API_KEY"]
)
def test_value_of_a_key_with_a_secret_name_is_masked(key: bytes) -> None:
    assert masked(labelled(key, b"hunter2")) == MASK


def test_changed_secret_is_visible_as_a_change() -> None:
    assert masked_pair(labelled(b"/token", b"a"), b"b") == (MASK + b"#1", MASK + b"#2")
    assert not compare_bytes(b"pwd=a\npwd=b\n", b"pwd=b\npwd=a\n").is_empty
    assert compare_bytes(b"pwd=a", b"pwd=a").is_empty


@pytest.mark.integration
@pytest.mark.parametrize(
    "unit",
    [
        b"token ",
        b'token=\\"',
        b"://a:",
        b"a:b@tcp( ",
        b"a:@,",
        b'pwd:["',
        b"token=|\n",
        b'"tokens":{"a',
        b"tokens:\n ",
        b"\n#pwd:",
    ],
)
def test_hostile_value_is_masked_in_linear_time(unit: bytes) -> None:
    # Quadratic time would exceed the test's timeout.
    assert masked(b"pwd=a\n" + unit * 50_000).startswith(b"pwd=" + MASK)
