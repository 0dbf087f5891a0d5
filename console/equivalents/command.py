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


class Command(str):
    """A displayed etcdctl command, with the equivalent calls of the JSON gateway if there are
    any."""

    calls: tuple[Call, ...]
    endpoint: str
    user: str

    def __new__(
        cls, text: str, calls: Sequence[Call] = (), endpoint: str = "", user: str = ""
    ) -> Command:
        command = super().__new__(cls, text)
        command.calls = tuple(calls)
        command.endpoint = endpoint
        command.user = user
        return command

    @property
    def curl(self) -> str:
        lines = []
        if self.user:
            lines.append(
                f"# ETCD_TOKEN: the token from /v3/auth/authenticate for the user {self.user}"
            )
        lines += [self._curl_call(call) for call in self.calls]
        return "\n".join(lines)

    def _curl_call(self, call: Call) -> str:
        body = json.dumps(_jsonable(call.body)).replace("'", "\\u0027")
        token = ' -H "Authorization: $ETCD_TOKEN"' if self.user else ""
        return (
            f"curl -sS{'N' if call.is_stream else ''}{token} "
            f"{shlex.quote(self.endpoint + call.path)} -d '{body}'"
        )

    @property
    def python(self) -> str:
        token = ', "Authorization": os.environ["ETCD_TOKEN"]' if self.user else ""
        lines = [
            f"import base64, json, {'os, ' if self.user else ''}urllib.request",
            "",
            "def b64(data):",
            "    return base64.b64encode(data).decode()",
            "",
            "def call(path, body):",
            f"    request = urllib.request.Request({json.dumps(self.endpoint)} + path,",
            "        json.dumps(body).encode(),",
            f'        {{"Content-Type": "application/json"{token}}})',
            "    with urllib.request.urlopen(request) as answer:",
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
