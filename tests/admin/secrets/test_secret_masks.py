"""Masking hides the same secrets however a document is written, and leaves its settings visible."""

from __future__ import annotations

import base64
import gzip
import json
import re
import sys
from random import Random
from typing import Any

import pytest

from kvserver.admin.secrets.secret_masks import MASK, has_secrets, labelled, masked, masked_pair
from tests.fuzz.choices import Choices
from tests.fuzz.planted_secrets import planted_secrets
from tests.fuzz.targets.masking import check

DOTS = MASK.decode()
HELM_SECRET = """\
kind: Secret
metadata:
  name: {{ .Release.Name }}
{{- if .Values.on }}
stringData:
  «db: hunter2
{{- range .Values.more }}
  more: hunter2»
{{- end }}
type: Opaque
---
kind: ConfigMap
data:
  port: "80"
"""


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(10))
def test_planted_secrets_are_masked_and_ordinary_settings_stay_visible(seed: int) -> None:
    source = Random(seed)
    for _ in range(500):
        check(planted_secrets(Choices(source.randbytes(1000))))


@pytest.mark.parametrize(
    "marked",
    [
        "shared: [&db «hunter2»]\ndb: {password: *db}\n",
        "base: &base\n  db: «hunter2»\nsecrets:\n  <<: *base\n",
        "a: &name {name: DB_PASSWORD}\nenv:\n- <<: *name\n  value: «hunter2»\n",
        "name: !Join [a, b]\nsecrets:\n  db: «hunter2»\n  db: «hunter2»\n",
        "? password\n: «hunter2»\n",
        '"pass\\x77ord": «hunter2»\n',
        "kind: Secret\ndata: {name: «hunter2»}\n",
        "password: «{{ .Values.db | default 'hunter2' }}»\nport: {{ .Values.port }} # x\n{{ a",
        HELM_SECRET,
        "[db]\npassword = «a b»\nport = 1\n[secrets]\nshop = «a»\n[log]\nlevel = info\n",
        "port 6379\nrequirepass «hunter2»\nsave 60\n",
        "docker run -e TOKEN=«hunter2 \\»\n  --name shop\n",
        "$db = ['password' => '«hunter2»', 'port' => 1];",
        'port = 1\npassword = "«never closed\nport = 2»\n',
        "port = 1\ntokens = «[a,\nport = 2»\n",
        "id «AKIA0000EXAMPLE00000» in eu\n",
        'port = 1\nsecrets «{\n  db = "}"\n}»\nlog = true\n',
        "password: «#hunter2»\nport: #password=«a»\ntoken: # unset\n",
        "password: {«hunter2»}\ntokens: !!set {«a»}\nsecrets:\n  db:\n",
        "password = «no;hunter2»\nuse_token=no;Port=1\n",
        "- name: DB_PASSWORD\n  # of the shop\n  value: «hunter2»\n{{- end }}\n",
        "tokens: «a»\nauth: basic\n{{- end }}\n",
        "A=1\nCONFIG=base64:«cGFzc3dvcmQ9aHVudGVyMg==»\nB=2\n",
        "password_prod=«change me»\nTOKEN_GITHUB=«hunter2»\npassword2=«1»\npassword_file=db\n",
        "OPENAI_KEY=«q7Zr2mXc41Lp»\njwt_key=«changeme»\nDB_PW=«a»\nmy_key=value1\n",
        "AccountName=shop;AccountKey=«q7Zr2mXc==»;EndpointSuffix=core.windows.net",
        "GET / HTTP/1.1\nCookie: «session=a; theme=b»\nAccept: */*\n",
        "al:«$apr1$H6uskkkW$IgXLP6ewTrSuBkTrqE8wj/»\nbo:«{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=»\n",
        "al:«$2y$05$c4WoMPo3SXsafkva.HHa6uXQZWr7oboPiC2bT/r7q1BB8I2s0BRqC»",
        "«$argon2id$v=19$m=65536,t=3,p=4$c2FsdA$q7Zr2mXc»",
        "digestAuth:\n  realm: shop\n  users:\n  - «al:shop:a2688e031edb4be6»\n",
        '[http.middlewares.a.digestAuth]\nusers = «["al:shop:a2688e03"]»\n[log]\nlevel = 1\n',
        "postgres://u:«ab/cd»@db/shop",
        "git+https://u:«ab»@example.com/shop@v1",
        "https://«0a1b2c3d4e5f6a7b»@o1.ingest.sentry.io/1",
        "https://«hooks.slack.com/services/T0000/B0000/q7Zr2mXc»",
        '["--password", "«a b»", "--host", "db", "--token", "--verbose"]',
        'FROM shop\nCMD ["shop", "--password", "«a b»", "--token", "--verbose"]\n',
        "redis-server --requirepass «hunter2» --port 6379",
        "port 6379\nmasterauth «hunter2»\n",
        ". {\n  etcd {\n    credentials coredns «hunter2»\n    path /skydns\n  }\n}\n",
        "Host(`shop`) && Header(`X-Api-Key`, `«hunter2»`)",
        "token_list:\n- name: DB_PASSWORD\n  value: «changeme»\n",
    ],
)
def test_only_the_secret_is_masked(marked: str) -> None:
    value = re.sub("[«»]", "", marked).encode()
    assert masked(value).decode() == re.sub("«[^»]*»", DOTS, marked)


@pytest.mark.parametrize(
    "text",
    [
        "{{- if .Values.tls }}\nimagePullSecrets:\n  - name: registry\n{{- end }}\n",
        "{{- if .Values.tls }}\nvolumes:\n  - secret:\n      secretName: tls\n{{- end }}\n",
        "{{- if .Values.on }}\nauth:\n  enabled: true\nmax_tokens: {{ .Values.max }}\n{{- end }}\n",
        "location / {\n  proxy_set_header Authorization $http_authorization;\n  uwsgi_pass a;\n}\n",
        '[ui]\nprompt = "Password: "\ntitle = "Sign in"\n',
        'Secret "db" not found\nThe token has expired\nPassword reset\n',
        "usage: login <password> [options]\n",
        '{"usage": {"total_tokens": 1234}, "auth": "http://auth:8080", "author": "a1b2c3d4"}',
        "-----BEGIN CERTIFICATE-----\njJGj5gOkDvAKIADuK85fZBXascnRxqW5tMpwd==\n-----END",
        "location /tokens {\n  rewrite ^/token /login;\n  root /srv;\n}\n",
        "rules:\n- resources: [secrets]\n  verbs: [get]\n",
        "password_min_length: 8\npassword_history: 5\npassword_encryption: scram-sha-256\n",
        "token_strategy: jwt\ntokens_per_minute: 100000\ntokenizer: cl100k_base\n",
        "sort_key: created_at\ntls_key: certs/server1.key\ntopologyKey: kubernetes.io/hostname\n",
        "public_key: q7Zr2mXc41Lp\nssh_key_fingerprint: q7Zr2mXc41Lp\nkms_key_id: q7Zr2mXc41Lp\n",
        "secret: {secretName: db, defaultMode: 420}\ncookie: {name: a, sameSite: lax}\n",
        "ssl_certificate_key /etc/ssl/Shop1.key;\nrewrite ^(.*) /$1$is_args$query_string;\n",
        "psql --no-password shop\ndocker login --password-stdin example.com\n",
        '["--no-password", "shop", "--token-file", "a1b2c3d4", "password", "reset"]',
        "ssh://git@example.com/a https://organization@example.com http://[::1]:80/a@b",
        "Enter your password, then press Enter.\ncredentials are missing\n",
        "image: secret-scanner:1.2\n{{- end }}\nsecret_scanner:\n  replicas: 2\n",
    ],
)
def test_text_without_a_secret_is_unchanged(text: str) -> None:
    assert masked(text.encode()).decode() == text


@pytest.mark.parametrize(
    "path",
    [
        "api_keys",
        "api_keys/0",
        "tokens/shop",
        "github_tokens/0",
        "db_passwords/shop/0",
        "credentials/shop",
        "private_keys/0",
        "password/0",
        "password/value",
        "auths/registry/auth",
        *("db/password_prod", "db/password/prod", "password2", "TOKEN_GITHUB", "password_hash"),
        *("passwordHash", "api_key_old", "secret_id", "digestAuth/users/0", "headers/Cookie"),
        *("OPENAI_KEY", "mailgunKey", "jwt_key", "license_key", "db/pw"),
    ],
)
def test_name_marks_a_secret_both_in_a_document_and_in_a_key(path: str) -> None:
    document: object = "q7Zr2mXc41Lp"
    for name in reversed(path.split("/")):
        document = [document] if name.isdigit() else {name: document}
    assert b"q7Zr2mXc" not in masked(json.dumps(document).encode())
    assert masked(labelled(f"/app/{path}".encode(), b"q7Zr2mXc41Lp")) == MASK


@pytest.mark.parametrize("key", [b"/app/env/3/value", b"/app/stringData/db", b"/app/tokens.txt"])
def test_key_that_may_belong_to_a_split_secret_is_masked(key: bytes) -> None:
    assert masked(labelled(key, b"q7Zr2mXc")) == MASK


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (b"/llm/max_tokens", b"unlimited"),
        (b"/llm/prompt_tokens", b"512\n"),
        (b"/app/use_token", b"true"),
        (b"/services/auth", b"10.0.0.7:8080"),
        (b"/config/auth", b'{"method":"ldap"}'),
        (b"/config/auth.yaml", b"method: ldap\n"),
        (b"/app/token/ttl", b"30m"),
        (b"/app/imagePullSecrets/0/name", b"registry"),
        (b"/registry/leases/sealed-secrets/leader", b"node-1"),
        (b"/registry/serviceaccounts/kube-system/secret-cleaner", b"k8s\0\n\x02v1"),
        (b"/app/password_file", b"db1.txt"),
        (b"/app/key_file", b"q7Zr2mXc41Lp"),
        (b"/app/public_key", b"q7Zr2mXc41Lp"),
        (b"/app/key", b"q7Zr2mXc41Lp"),
        (b"/services/secret-scanner/instances/a", b"node-1"),
        (b"traefik/http/routers/api-keys/rule", b"Host(`example.com`)"),
        (b"traefik/http/routers/tokens/service", b"tokens"),
        (b"traefik/http/services/external-secrets/loadBalancer/servers/0/url", b"http://a"),
    ],
)
def test_key_of_an_ordinary_setting_is_not_masked(key: bytes, value: bytes) -> None:
    assert not has_secrets(labelled(key, value))


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (b"traefik/http/routers/api-keys/rule", b"Header(`X-Shop`, `hunter`)"),
        (b"traefik/http/services/tokens/loadBalancer/servers/0/url", b"http://u:hunter@a"),
        (b"traefik/http/services/tokens/loadBalancer/healthCheck/headers/X-Shop", b"hunter"),
        (b"/app/http/services/secrets/stripe", b"hunter"),
        (b"/app/token.txt", b"hunter"),
        (b"/registry/password_prod", b"hunter"),
    ],
)
def test_secret_in_a_key_that_resembles_a_setting_is_masked(key: bytes, value: bytes) -> None:
    assert b"hunter" not in masked(labelled(key, value))


def test_changed_anchor_is_visible_as_a_changed_secret() -> None:
    old, new = masked_pair(b"a: &a one\ntoken: *a\n", b"a: &a two\ntoken: *a\n")
    assert (old, new) == (b"a: &a %b#1\ntoken: *a\n" % MASK, b"a: &a %b#2\ntoken: *a\n" % MASK)


def test_secret_in_utf_16_masks_the_whole_value() -> None:
    assert masked("password: hunter2\n".encode("utf-16")) == MASK
    assert not has_secrets("port: 5432\n".encode("utf-16"))


def test_base64_field_is_found_despite_json_escapes() -> None:
    encoded = base64.encodebytes(b"???>>>" * 20 + b"\npassword=hunter2").decode()
    for text in (
        json.dumps([encoded]).replace("/", "\\/"),
        json.dumps([encoded]).replace("+", "\\u002B"),
    ):
        assert json.loads(masked(text.encode())) == [DOTS + "\n"]


def test_gzip_in_a_field_is_masked_unread_only_if_it_grows_enormously() -> None:
    def document(content: bytes) -> bytes:
        return b'{"a": "%b"}' % base64.b64encode(gzip.compress(content))

    assert not has_secrets(document(json.dumps([{"port": n} for n in range(5000)]).encode()))
    assert has_secrets(document(b" " * 1_000_000))


def test_aliases_are_followed_without_expanding_them() -> None:
    levels = "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(60))
    assert b"hunter2" not in masked(f"a0: &a0 {{a: hunter2}}\n{levels}secrets: *a60".encode())


@pytest.mark.parametrize(
    "uses",
    [b"list:\n" + b"- *name\n- c\n" * 100, b"token:\n" + b"  *name : c\n" * 100],
    ids=["options", "fields"],
)
def test_long_name_is_searched_once_however_many_aliases_repeat_it(uses: bytes) -> None:
    searches = []

    def count_searches(frame: object, event: str, function: Any) -> None:
        if event == "c_call" and function.__name__ == "encode":
            searches.append(function.__self__.endswith("ab" * 500))

    document = b"password: hunter2\nbase: &name --" + b"ab" * 500 + b"\n" + uses
    sys.setprofile(count_searches)
    try:
        shown = masked(document)
    finally:
        sys.setprofile(None)
    assert b"hunter2" not in shown
    assert 0 < sum(searches) < 10


def test_value_after_an_alias_of_a_secret_option_is_masked() -> None:
    shown = masked(b"a: [&option --password, hunter1]\nb: [*option, hunter2, --port, '80']")
    assert b"hunter" not in shown and b"80" in shown


@pytest.mark.integration
@pytest.mark.parametrize(
    "unit",
    [
        *(b"{{ token: a\n", b"token> ", b"<token> ", b"[secrets]\n", b"auth=a://"),
        *(b"kind: Secret\n", b"token_", b"a_key=", b"--token ", b"$2y$ ", b"@://a:b/"),
    ],
)
def test_repeated_name_is_searched_in_linear_time(unit: bytes) -> None:
    # Quadratic time would exceed the test's timeout.
    assert masked(b"pwd=a\n" + unit * 20_000).startswith(b"pwd=" + MASK)
