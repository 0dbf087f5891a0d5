"""Formats a read as an equivalent etcdctl command, Python code and curl command.

The Python code and the curl command call the JSON gateway."""

from __future__ import annotations

import base64
import json
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from kvserver.client.key_ranges import KeyRange

Body = dict[str, Any]
"""The fields of a JSON gateway request, with 64-bit numbers as strings and bytes not yet
encoded."""


@dataclass(frozen=True, slots=True)
class Call:
    """A request to the JSON gateway."""

    path: str
    body: Body
    is_stream: bool = False

    @property
    def keys(self) -> KeyRange | None:
        """The range that the request reads or watches, if it has one."""
        fields = self.body.get("create_request", self.body)
        return KeyRange.of(fields["key"], fields.get("range_end", b"")) if "key" in fields else None


@dataclass(frozen=True, slots=True)
class Tls:
    """The certificate files that a command needs."""

    has_ca: bool = False
    has_certificate: bool = False
    uses_root_files: bool = False
    """Whether etcdctl signs in with the certificate that `keydeck init` has issued for root."""

    @property
    def files(self) -> dict[str, str]:
        """The names of the files, by the flag that both etcdctl and curl have for them."""
        files = {"--cacert": "ca.crt"} if self.has_ca else {}
        if self.has_certificate:
            files |= {"--cert": "tls.crt", "--key": "tls.key"}
        return files


NO_TLS = Tls()


class Command(str):
    """A displayed etcdctl command, with the equivalent calls of the JSON gateway if there are
    any."""

    calls: tuple[Call, ...]
    endpoint: str
    user: str
    tls: Tls

    def __new__(
        cls,
        text: str,
        calls: Sequence[Call] = (),
        endpoint: str = "",
        user: str = "",
        tls: Tls = NO_TLS,
    ) -> Command:
        command = super().__new__(cls, text)
        command.calls = tuple(calls)
        command.endpoint = endpoint
        command.user = user
        command.tls = tls
        return command

    @property
    def _needs_token(self) -> bool:
        # The JSON gateway doesn't let a client sign in with a certificate (spec/auth.md §6).
        return bool(self.user) or self.tls.uses_root_files

    def _token_comment(self) -> list[str]:
        if not self._needs_token:
            return []
        user = f"the user {self.user!r}" if self.user else "your user"
        return [f"# ETCD_TOKEN: the token from /v3/auth/authenticate for {user}"]

    @property
    def curl(self) -> str:
        lines = self._token_comment()
        lines += [self._curl_call(call) for call in self.calls]
        return "\n".join(lines)

    def _curl_call(self, call: Call) -> str:
        body = json.dumps(_jsonable(call.body)).replace("'", "\\u0027")
        token = ' -H "Authorization: $ETCD_TOKEN"' if self._needs_token else ""
        files = "".join(f" {flag} {name}" for flag, name in self.tls.files.items())
        return (
            f"curl -sS{'N' if call.is_stream else ''}{files}{token} "
            f"{shlex.quote(self.endpoint + call.path)} -d '{body}'"
        )

    @property
    def python(self) -> str:
        token = ', "Authorization": os.environ["ETCD_TOKEN"]' if self._needs_token else ""
        modules = "base64, json, os" if self._needs_token else "base64, json"
        tls_lines = []
        context = ""
        if self.tls.files:
            modules += ", ssl"
            ca = 'cafile="ca.crt"' if self.tls.has_ca else ""
            tls_lines = ["", f"tls = ssl.create_default_context({ca})"]
            context = ", context=tls"
        if self.tls.has_certificate:
            tls_lines.append('tls.load_cert_chain("tls.crt", "tls.key")')
        lines = [
            *self._token_comment(),
            f"import {modules}, urllib.request",
            *tls_lines,
            "",
            "def b64(data):",
            "    return base64.b64encode(data).decode()",
            "",
            "def call(path, body):",
            f"    request = urllib.request.Request({json.dumps(self.endpoint)} + path,",
            "        json.dumps(body).encode(),",
            f'        {{"Content-Type": "application/json"{token}}})',
            f"    with urllib.request.urlopen(request{context}) as answer:",
            "        for line in answer:",
            "            print(json.loads(line))",
            "",
        ]
        lines += [f"call({json.dumps(call.path)}, {_python(call.body)})" for call in self.calls]
        return "\n".join(lines)


def _jsonable(value: Any) -> Any:
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, dict):
        return {name: _jsonable(item) for name, item in value.items()}
    return value


def _python(value: Any) -> str:
    if isinstance(value, bytes):
        return f"b64({value!r})"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{name!r}: {_python(item)}" for name, item in value.items()) + "}"
    return repr(value)


def range_call(
    key: bytes,
    end: bytes = b"",
    *,
    limit: int = 0,
    revision: int = 0,
    is_serializable: bool = False,
) -> Call:
    options = _non_default_fields(
        range_end=end, limit=limit, revision=revision, serializable=is_serializable
    )
    return Call("/v3/kv/range", {"key": key} | options)


def watch_call(keys: KeyRange, revision: int) -> Call:
    options = _non_default_fields(prev_kv=True, range_end=keys.range_end, start_revision=revision)
    return Call("/v3/watch", {"create_request": {"key": keys.start} | options}, is_stream=True)


def _non_default_fields(**fields: bytes | int) -> Body:
    """Return the given request fields, except those that have their default value."""
    return {
        name: str(value) if type(value) is int else value for name, value in fields.items() if value
    }
