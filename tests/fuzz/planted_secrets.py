"""Writes configuration files in many formats and spellings, with secrets and ordinary settings."""

from __future__ import annotations

import base64
import gzip
import hashlib
import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from textwrap import indent

from tests.fuzz.choices import Choices

NAMES = (
    *("password", "DB_PASSWORD", "dbPass", "api_key", "apiKey", "API-KEY", "client_secret"),
    *("token", "github.token", "passphrase", "PWD", "private_key", "Authorization", "signingKey"),
    *("password2", "license_key", "AccountKey", "Cookie"),
)
COLLECTIONS = ("secrets", "api_keys", "tokens", "api_tokens", "dbPasswords", "credentials")
ORDINARY_NAMES = (
    *("host", "token_ttl", "secretName", "bypass", "author", "public_key", "key_file"),
    *("password_file", "cache_key", "tokenUrl", "cookie_name"),
)
SECRET_STARTS = ("", "", "", "x/", "p@", "a=", "é")
SECRET_MIDDLES = ("", "", "", " ", ", ", ";", "$", "%", "=", ":", "}", "]")

# In these forms, NAME is the name of a secret, MANY the name of a collection, and X a new secret.
# WORD is a secret of letters and digits. Each form is one or more fields of a mapping.
YAML = (
    "NAME: X",
    'NAME: "X"',
    "'NAME' : 'WORD''X'",
    "NAME: X # a comment",
    "NAME:\n  X",
    "NAME: X\n  X",
    "NAME: |\n  X\n\n  X",
    "NAME: >-2 # a comment\n  X",
    'NAME: "X\n  X"',
    "NAME: !vault |\n  X",
    "NAME: !!str X",
    "NAME: !WORD",
    "NAME: *WORD",
    "NAME: &ANCHOR X",
    "NAME: X\nNAME: X",
    "NAME: [WORD, 'X']",
    "NAME:\n- X\n- X",
    "NAME:\n  value: X",
    "MANY:\n  a: X\n# a comment\n  b:\n    - X",
    "MANY: !!map\n  a: X",
    'MANY: {a: "X",\n  b: [WORD]}',
    "MANY:\n- id: 'X'",
    "MANY.a: X",
    "shared: &ANCHOR X\nNAME: *ANCHOR",
    "shared: [&ANCHOR WORD]\ndb: {NAME: *ANCHOR}",
    "base: &ANCHOR\n  db: X\nMANY:\n  <<: *ANCHOR",
    "a: &ANCHOR1 X\nb: &ANCHOR2 [*ANCHOR1]\nMANY: *ANCHOR2",
    "env:\n- name: NAME\n  value: X",
    "env:\n- value: X\n  name: NAME",
    "env:\n- NAME=X",
    "url: postgres://app:WORD@db/shop",
    "dsn: shop:WORD@tcp(db:3306)/shop",
    "# NAME: X",
    "# MANY:\n#   a: X",
    "file: |\n  a: &ANCHOR X\n  NAME: *ANCHOR",
    "file: |\n  MANY:\n    a: X",
    "pem: |\n  -----BEGIN PRIVATE KEY-----\n  WORD\n  -----END PRIVATE KEY-----",
    "user_data: ENCODED",
    "user_data: !!binary |\n  WRAPPED",
    "auth: LOGIN",
    "password_prod: X",
    "TOKEN_GITHUB: WORD-1a",
    "MAILGUN_KEY: key-WORD-1a",
    "users:\n- al:$apr1$salt$WORD",
    'args: ["--NAME", "X"]',
    "args:\n- --NAME\n- WORD",
    "command: shop --NAME WORD --verbose",
    "url: postgres://app:WORD/WORD@db/shop",
)
ODD_YAML = (
    "a: !Join [a, b]",
    "a: 1\na: 2",
    "? [a]\n: b",
    "a: *nowhere",
    "a: &a [*a]",
    "a: !!int x",
)
HELM = ("{{- if .Values.on }}\nb: 1\n{{- end }}", "image: {{ .Values.image }}:{{ .Values.tag }}")
JSON = (
    '"NAME": "X"',
    '"NAME":\n"X\\"X"',
    '"NAME":"X","NAME":"X"',
    '"NAME": ["X", "X"]',
    '"MANY": {"a": "X", "b": {"c": ["X"]}}',
    '"env": [{"name": "NAME", "value": "X"}]',
    '"inner": "{\\"NAME\\": \\"X\\"}"',
    '"url": "amqp://app:WORD@mq"',
    '"user_data": "ENCODED"',
    '"auths": {"registry.example": {"auth": "LOGIN"}}',
)
INI = (
    "NAME=X",
    "NAME = X",
    'export NAME="X"',
    "NAME = 'X'",
    "NAME = X\n  X",
    "NAME=WORD\\\nWORD",
    'NAME = """\nX\nX"""',
    "NAME = <<EOF\nX\nEOF",
    'MANY = [\n"X", # don\'t share\n"X",\n]',
    'MANY = { a = "X" }',
    'MANY.a = "X"',
    "MANY[0]=X",
    "[MANY]\na = X\nb: X\n[other]",
    "; NAME = X",
    "dsn = Server=db;NAME=WORD;Port=1",
    "user_data = ENCODED",
)
NGINX = (
    'proxy_set_header NAME "Basic X";',
    "set $NAME WORD;",
    "proxy_pass http://app:WORD@backend;",
)
XML = (
    "<NAME>X</NAME>",
    "<NAME>\n  X\n</NAME>",
    '<NAME type="plain"><![CDATA[X<X]]></NAME>',
    '<db NAME="X"/>',
    '<add key="NAME" value="X"/>',
    "<name>NAME</name>\n<value>X</value>",
    "<MANY>\n  <a>X</a>\n</MANY>",
)


@dataclass
class Planted:
    """A value, the texts in it that must be masked, and those that must stay visible."""

    value: bytes = b""
    secrets: list[str] = field(default_factory=list)
    visible: list[str] = field(default_factory=list)


class _Writer:
    def __init__(self, choose: Choices) -> None:
        self.choose = choose
        self.planted = Planted()
        self._count = 0

    def digest(self) -> bytes:
        self._count += 1
        return hashlib.sha256(b"%d %b" % (self._count, self.choose.take(2))).digest()

    def word(self) -> str:
        self.planted.secrets.append(f"zq{self.digest().hex()[:8]}")
        return self.planted.secrets[-1]

    def secret(self) -> str:
        middle = self.choose.one_of(SECRET_MIDDLES)
        start = self.choose.one_of(SECRET_STARTS)
        return start + self.word() + (middle + self.word() if middle else "")

    def encoded(self, text: str) -> str:
        encoded = base64.b64encode(text.encode()).decode()
        self.planted.secrets += [encoded[:12], encoded[-12:]]
        return encoded

    def filled(self, form: str) -> str:
        anchor = f"a{self.digest().hex()[:6]}"
        name = self.choose.one_of(NAMES)
        many = self.choose.one_of(COLLECTIONS)
        makers: dict[str, Callable[[], str]] = {
            "ANCHOR": lambda: anchor,
            "NAME": lambda: name,
            "MANY": lambda: many,
            "WORD": self.word,
            "X": self.secret,
            "LOGIN": lambda: self.encoded(f"{self.word()}:{self.word()}"),
            "ENCODED": lambda: self.encoded(f"a: {self.word()}\npassword: {self.word()}\n"),
            "WRAPPED": self.wrapped,
        }
        return re.sub("|".join(makers), lambda marker: makers[marker[0]](), form)

    def wrapped(self) -> str:
        content = f"a: {self.digest().hex()}\ntoken={self.word()}\nb: {self.digest().hex()}\n"
        data = (
            gzip.compress(content.encode(), mtime=0) if self.choose.one_in(2) else content.encode()
        )
        lines = base64.encodebytes(data).decode().split()
        self.planted.secrets += [line for line in lines[1:] if len(line) > 12]
        return "\n  ".join(lines)

    def setting(self, form: str) -> str:
        """Return an ordinary setting in a form such as `%n = %v`."""
        der = b"\x30\x82\x03\x01CN=token-issuer" + b"".join(self.digest() for _ in range(20))
        pem = f"-----BEGIN CERTIFICATE-----\n{base64.encodebytes(der).decode()}-----END"
        name, value = self.choose.one_of(
            (
                (self.choose.one_of(ORDINARY_NAMES), f"v{self.digest().hex()[:8]}"),
                ("max_tokens", "4096"),
                ("prompt_tokens", "512"),
                ("use_token", "true"),
                ("server_tokens", "off"),
                ("auth", "basic"),
                ("proxy_pass" if form.endswith(";") else "url", "http://auth:8080/login"),
                ("image", f"shop:1.2@sha256:{self.digest().hex()}"),
                ("integrity", base64.b64encode(self.digest()).decode()),
                ("certificate", base64.b64encode(der).decode()),
                ("ca_data", base64.b64encode(pem.encode()).decode()),
                ("greeting", base64.b64encode(b"Hello, and welcome").decode()),
            )
        )
        self.planted.visible.append(form.replace("%n", name).replace("%v", value))
        return self.planted.visible[-1]

    def lines(
        self, forms: tuple[str, ...], setting: str, others: tuple[str, ...] = ()
    ) -> list[str]:
        lines = [self.setting(setting)]
        for _ in range(1 + self.choose.below(3)):
            lines += [self.filled(self.choose.one_of(forms)), self.setting(setting)]
            if others:
                self.planted.visible.append(self.choose.one_of(others))
                lines.append(self.planted.visible[-1])
        return lines


def planted_secrets(choose: Choices) -> Planted:
    writer = _Writer(choose)
    match choose.below(8):
        case 0 | 1 | 2 | 3 as kind:
            text = "\n".join(writer.lines(YAML, "%n: %v", ((), ODD_YAML, ODD_YAML, HELM)[kind]))
            if choose.one_in(3):
                text = f"---\napp:\n{indent(text, '  ')}\n---\nb: 1"
        case 4:
            ending = choose.one_of(("}", "}", ', "n": NaN}', "}\n{}", ",}", " // cut off"))
            text = (
                "{" + choose.one_of((", ", ",\n")).join(writer.lines(JSON, '"%n": "%v"')) + ending
            )
        case 5:
            text = "[main]\n" + "\n".join(writer.lines(INI, "%n = %v"))
        case 6:
            text = "server {\n  " + "\n  ".join(writer.lines(NGINX, "%n %v;")) + "\n}"
        case _:
            text = "<config>\n" + "\n".join(writer.lines(XML, "<%n>%v</%n>")) + "\n</config>"
    planted = writer.planted
    planted.visible = [line for lines in planted.visible for line in lines.split("\n")]
    text = choose.one_of(("", "", "\ufeff")) + text + choose.one_of(("\n", ""))
    text = text.replace("\n", choose.one_of(("\n", "\n", "\r\n")))
    if choose.one_in(6):  # as a field of another document
        text = json.dumps({"file": text})
        planted.visible = [json.dumps(line)[1:-1] for line in planted.visible]
    planted.value = text.encode()
    return planted
