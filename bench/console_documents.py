"""The part of `bench.console` that measures pages with large values.

For each form and size of a document, it fills a folder, writes many versions of one key, and
requests every page that shows or compares these values."""

from __future__ import annotations

import base64
import gzip
import io
import json
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from kvserver.client import Client, Put
from tests.console.support.admin_session import AdminSession, csrf_token
from tests.console.support.serving import ServeProcess
from tests.support.members.servers import cpu_seconds

LIMIT_SECONDS = 1.0
REQUEST_SECONDS_MAX = 300
POLL_SECONDS = 0.2
TRANSACTION_BYTES_MAX = 1_400_000
IMPORTED_BYTES_MAX = 10_000_000
"""More doesn't fit in one request."""
COMPARISON = "compare two versions"
IN_A_JOB = " in a job"
"""Ends the name of an action whose time includes a background job."""
LISTS = ("list", "revision", "History tab", "History", "Watch", "preview")
"""The endings of the actions whose pages have rows."""
DESCRIBED_BYTES_MAX = 48_000
ROWS_MIN = 10
"""With values of up to DESCRIBED_BYTES_MAX, a list must describe all of its rows, and have at
least this many."""
ROW = re.compile(r'class="(?:moment|change|version-value)"|-row" data-revision=| data-key>')
UNDESCRIBED = re.compile(r'data-state="not-(?:compared|previewed)"')
PANEL = {"title": "panel NUMBER", "gridPos": {"x": 6, "y": 0, "w": 6, "h": 4}}
TARGET = {"key": "job", "expr": "rate(http_NUMBER[5m])"}
"""The harmless field `key` looks like a part of a secret's name."""


@dataclass(frozen=True, slots=True)
class Size:
    """The size of a document before it is encoded, and the number of keys and versions."""

    size_bytes: int
    count: int


SIZES = {"48kB": Size(48_000, 100), "1.4MB": Size(1_400_000, 20)}


@dataclass(frozen=True, slots=True)
class Result:
    """The console's CPU time for an action. Its page has `rows` changes or keys, and `undescribed`
    of them are only a link."""

    action: str
    seconds: float
    rows: int
    undescribed: int

    def is_acceptable(self, size: Size) -> bool:
        is_timed = self.action != COMPARISON and not self.action.endswith(IN_A_JOB)
        if is_timed and self.seconds > LIMIT_SECONDS:
            return False
        if not self.action.endswith(LISTS) or size.size_bytes > DESCRIBED_BYTES_MAX:
            return True
        return not self.undescribed and self.rows >= min(ROWS_MIN, size.count)


def _panels(panel: str, size_bytes: int) -> list[str]:
    return [panel.replace("NUMBER", f"{number:05}") for number in range(size_bytes // len(panel))]


def as_json(first: dict[str, Any], size_bytes: int) -> bytes:
    compact = partial(json.dumps, separators=(",", ":"))
    panels = ",".join(_panels(compact(PANEL | {"targets": [TARGET]}), size_bytes))
    return compact(first | {"panels": []}).replace("[]", f"[{panels}]").encode()


def as_yaml(first: dict[str, Any], size_bytes: int) -> bytes:
    panels = _panels(yaml.safe_dump([PANEL | {"targets": [TARGET]}]), size_bytes)
    return "".join([yaml.safe_dump(first), "panels:\n", *panels]).encode()


def as_gzip(first: dict[str, Any], size_bytes: int) -> bytes:
    return gzip.compress(as_json(first, size_bytes), mtime=0)


def as_base64(first: dict[str, Any], size_bytes: int) -> bytes:
    return base64.b64encode(as_gzip(first, size_bytes))


FORMATS = {"json": as_json, "yaml": as_yaml, "gzip": as_gzip, "base64": as_base64}
FORMS = [name + ending for name in FORMATS for ending in ("", "-password")]
"""A form with the ending `-password` begins with a password."""


def document(form: str, size_bytes: int, version: int) -> bytes:
    name, _, has_password = form.partition("-")
    first = {"password": "hunter2"} if has_password else {}
    return FORMATS[name](first | {"version": version}, size_bytes)


def _actions(
    client: Client, send: Callable[..., str], form: str, size: Size
) -> Iterator[tuple[str, Callable[[], str]]]:
    """Write the values, and yield the actions of a user. Each action is one request."""
    root = f"/{form}-{size.size_bytes}/"
    folder = f"{root}folder/"
    key = f"{root}key"
    names = [f"{folder}{number:03}" for number in range(size.count)]
    old, new, imported = (document(form, size.size_bytes, version) for version in range(3))
    for name in names:
        restored = client.put(name, old).header.revision
    for name in names:
        client.put(name, new)
    together = names[: max(1, TRANSACTION_BYTES_MAX // max(len(old), size.size_bytes))]
    undone = client.txn(then=[Put(name, imported) for name in together]).header.revision
    yield "revision", partial(send, f"/revision/{undone}")
    for version in range(size.count):
        newest = client.put(key, document(form, size.size_bytes, version)).header.revision
    for name, path in (
        ("list", f"/keys?prefix={folder}"),
        ("search, found", f"/keys/search?prefix={folder}&in=values&q=http_00001"),
        ("search, not found", f"/keys/search?prefix={folder}&in=values&q=a:+b"),
        ("key", f"/key?key={key}"),
        ("editor", f"/key/edit?key={key}"),
        ("History tab", f"/key/history?key={key}"),
        ("History", f"/history?prefix={root}"),
        ("Watch", f"/watch?prefix={root}"),
        (COMPARISON, f"/key/history?key={key}&a={newest - 1}&b={newest}"),
    ):
        yield name, partial(send, path)

    encoded = base64.b64encode(old).decode()
    entries = [{"key": name, "value_base64": encoded} for name in names]
    del entries[IMPORTED_BYTES_MAX // len(encoded) :]
    file = ("keys.ndjson", io.BytesIO("\n".join(map(json.dumps, entries)).encode()))
    source = {"source": "cluster:local", "prefix": folder}
    undo = f"/keys/restore-previous?revision={undone}&start={folder}&end={folder}z"
    for name, start in (
        ("import", partial(send, "/keys/import", {}, {"file": file})),
        ("copy", partial(send, "/keys/copy", source | {"target": f"{root}copy/"})),
        ("move", partial(send, "/keys/move", {"prefix": folder, "target": f"{root}moved/"})),
        ("restore", partial(send, "/keys/restore", source | {"revision": restored})),
        ("undo", partial(send, undo)),
    ):
        yield f"{name}: compute", start


def measure(client: Client, console: ServeProcess, form: str, size: Size) -> Iterator[Result]:
    stat = Path(f"/proc/{console.console_pid()}/stat")
    page = ""

    def result(action: str, before: float) -> Result:
        seconds = cpu_seconds(stat) - before
        return Result(action, seconds, len(ROW.findall(page)), len(UNDESCRIBED.findall(page)))

    with AdminSession(console) as admin:

        def send(path: str, fields: dict[str, Any] | None = None, files: Any = None) -> str:
            """Send one request, and return the path that it redirects to, if any."""
            nonlocal page
            response = admin.request(
                "GET" if fields is None else "POST",
                f"{console.base}/c/local{path}",
                data=fields,
                files=files,
                headers={"X-CSRFToken": csrf_token(admin)},
                allow_redirects=False,
                timeout=REQUEST_SECONDS_MAX,
            )
            location = response.headers.get("Location", "")
            if response.status_code >= 400 or "/login" in location:
                raise RuntimeError(f"{path} has the status {response.status_code}")
            page = response.text
            return location.removeprefix("/c/local")

        for name, action in _actions(client, send, form, size):
            before = cpu_seconds(stat)
            path = action()
            if "/jobs/" in path:
                deadline = time.monotonic() + REQUEST_SECONDS_MAX
                while not (preview := send(path)):  # the page of a job leads to its preview
                    if time.monotonic() > deadline:
                        raise RuntimeError(f"{path} leads to no preview")
                    time.sleep(POLL_SECONDS)
                path = preview
                name += IN_A_JOB
            yield result(name, before)
            if path:
                before = cpu_seconds(stat)
                send(path)
                yield result(f"{name.partition(':')[0]}: preview", before)
