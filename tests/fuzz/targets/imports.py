"""Fuzzes every form of file that an import reads. An intact file must give exactly its keys, and a
damaged one either keys or a `KeyFileError`."""

from __future__ import annotations

import base64
import io
import json
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from kvserver.admin.imports import key_files
from kvserver.admin.imports.key_files import FORMATS, KeyFileError
from kvserver.admin.imports.scope import ImportScope
from kvserver.proto.kv_pb2 import KeyValue
from kvserver.tools.kvctl.imports.directory import Directory
from tests.fuzz.choices import YAML_TEXTS, Choices

Keys = dict[bytes, bytes]
NAMES = ("a", "b", "host", "0", "1", "é", "no", "a b", "a.b", "1e3", "<<", "~", "\U0001f600")
WORDS = (
    *("a", "no", "0755", "1e3", "22:22", "null", "- a", "a: b", "# a", "a\n", "\n\n", " a\nb "),
    *("\x85", "\u2028", "\ufeff", "a\r\nb", "\t", "---", "...\n", key_files.YAML_END + "\n"),
    f"a\n{key_files.YAML_START}\nb",
)
OTHER_FORMATS = ("[a]\nb = 1\n", 'a = "b: c"', "// a\n{}", "a:\n\tb: 1", "<a/>", "%YAML 9.9\n---")


def read(data: bytes, kind: str, scope: ImportScope | None = None) -> Keys:
    scope = scope or ImportScope()
    items = key_files.read_items(io.BytesIO(data), kind, must_be_complete=bool(scope.pruned))
    return {entry.key: entry.value for entry in scope.placed(items, "", lambda _: False)}


def any_keys(choose: Choices) -> Keys:
    def content() -> bytes:
        return choose.blob()[:600] if choose.one_in(4) else choose.text(*WORDS).encode()

    return {content() or b"k": content() for _ in range(1 + choose.below(4))}


def tree(choose: Choices, depth: int) -> Any:
    match choose.below(6) if depth < 4 else 0:
        case 0 | 1 | 2:
            return choose.text(*WORDS)
        case 3:
            return choose.one_of((0, -5, 1.5, 2**70, True, False))
        case 4:
            return [tree(choose, depth + 1) for _ in choose.up_to(3)]
        case _:
            return mapping(choose, depth + 1)


def mapping(choose: Choices, depth: int = 0) -> dict[str, Any]:
    return {choose.one_of(NAMES): tree(choose, depth) for _ in range(1 + choose.below(3))}


def split(node: Any, path: tuple[str, ...] = ()) -> Keys:
    if isinstance(node, dict | list):
        items = node.items() if isinstance(node, dict) else enumerate(node)
        parts = (split(item, (*path, str(name))) for name, item in items)
        return {key: value for part in parts for key, value in part.items()}
    return {"/".join(path).encode(): (node if isinstance(node, str) else json.dumps(node)).encode()}


def written(choose: Choices, content: Any, kind: str) -> bytes:
    """Write a document in one of the ways in which programs and editors save it."""
    if kind == "yaml":
        style = choose.one_of(('"', "'"))
        text = yaml.safe_dump(content, default_style=style, default_flow_style=choose.one_in(3))
        for tag in ("int", "float", "bool"):  # write numbers and booleans without quotes
            text = re.sub(rf"""!!{tag}\s+["']([^"']*)["']""", r"\1", text)
    else:
        text = json.dumps(content, indent=choose.one_of((None, 2)), ensure_ascii=choose.one_in(2))
    text = text.replace("\n", choose.one_of(("\n", "\r\n")))
    return text.encode(choose.one_of(("utf-8", "utf-8", "utf-8-sig", "utf-16")))


def export(keys: Keys, kind: str) -> bytes:
    entries = (
        key_files.encode_entry(
            KeyValue(key=key, value=value), kind, is_first=number == 1, has_more=number < len(keys)
        )
        for number, (key, value) in enumerate(keys.items(), 1)
    )
    return key_files.encode_start(kind) + b"".join(entries) + key_files.encode_end(kind)


def etcdctl_output(keys: Keys) -> dict[str, Any]:
    kvs = [
        {"key": base64.b64encode(key).decode(), "value": base64.b64encode(value).decode()}
        | {"mod_revision": 2, "lease": 7}
        for key, value in keys.items()
    ]
    return {"header": {"revision": 2, "leader_id": 1}, "kvs": kvs, "count": len(kvs)}


def checked_file(choose: Choices, kind: str) -> bytes:
    """Return an intact file, after checking that it gives the right keys."""
    match choose.below(4):
        case 0:
            keys = any_keys(choose)
            data = export(keys, kind)
        case 1:
            keys = any_keys(choose)
            data = written(choose, etcdctl_output(keys), kind)
        case 2:
            content = mapping(choose) | {"z": "a"}
            keys = split(content)
            data = written(choose, content, kind)
        case _:
            content = mapping(choose)
            data = written(choose, [{"key": "a", "value": content}], kind)
            assert json.loads(read(data, kind)[b"a"]) == content, data
            return data
    assert read(data, kind) == keys, data
    return data


def odd_file(choose: Choices, data: bytes) -> bytes:
    entry = {"key": "a", "value_base64": "YQ==", "lease": "1f", "more": True, "partial": "a"}
    match choose.below(8):
        case 0:
            content = choose.one_of((entry, [entry], mapping(choose), etcdctl_output({b"a": b"b"})))
            return choose.json(content, 6).encode()
        case 1:
            return choose.one_of((*YAML_TEXTS, *OTHER_FORMATS)).encode() + data * choose.below(2)
        case 2:
            form = choose.one_of(("a: %s", "- %s", "? %s\n: a", "- {key: a, value: %s}", "kvs: %s"))
            return (form % choose.yaml_value()).encode()
        case 3:
            return data + choose.damaged(data, 2)
        case _:
            return choose.damaged(data)


def read_directory(choose: Choices, directory: Path, scope: ImportScope) -> None:
    for _ in choose.up_to(4):
        name = choose.one_of((*NAMES, ".a", "a/b", "a/b/c", "\udcff", "a\nb"))
        path = directory / name
        with suppress(OSError):  # a file may be in the way
            path.parent.mkdir(parents=True, exist_ok=True)
            if choose.one_in(6) and not path.exists():
                path.symlink_to(choose.one_of((".", "a", "missing")))
            else:
                path.write_bytes(choose.blob())
    if directory.is_dir():
        entries = Directory(directory, scope, 10_000, choose.one_in(2)).entries()
        list(scope.placed(entries, "", lambda _: False))


async def run(choose: Choices, directory: Path) -> None:
    for step in choose.up_to(12):
        kind = choose.one_of(FORMATS)
        data = odd_file(choose, checked_file(choose, kind))
        prefix, pruned, stripped = (choose.one_of((b"", b"", b"a", b"/a/")) for _ in range(3))
        excluded = [b"a/b"] * choose.below(2)
        scope = ImportScope(prefix, [pruned] if pruned else [], stripped, excluded)
        with suppress(KeyFileError):
            if choose.one_in(12):
                read_directory(choose, directory / str(step), scope)
            read(data, choose.one_of((kind, *FORMATS)), scope)
