"""Reads and writes the NDJSON and YAML files that the console and `kvctl` use to export keys.

Bytes that aren't UTF-8 are written in base64, as `key_base64` and `value_base64`. Lease IDs are
written in hexadecimal. They are valid only in the original cluster; see `Leased` in
batches.py. An import also reads the output of `etcdctl get -w json`, and a JSON object that maps
keys to values."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import blake2b
from typing import IO, Any, Protocol

import yaml

LINE_BYTES_MAX = 16 * 1024 * 1024
"""The length limit of a line: enough for the largest value that a server accepts by default, even
with every byte escaped."""

FIELDS_MAX = 100
"""The limit on the fields of an entry before it is checked. Each needs many times its size."""

DOCUMENT_FIELDS_MAX = 300_000
"""The limit on the fields of a file that is one JSON object, which is read as a whole. etcdctl
prints up to six for a key."""

LARGE_FILE_ADVICE = "write the file with `kvctl export`, which has one key on each line"
FIRST_FIELD = re.compile(rb'(?:\xef\xbb\xbf)?\s*\{\s*(?:"([^"]*)"|$)')
JSON_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"?')

INT64_MAX = 2**63 - 1
FORMATS = ("ndjson", "yaml")
FIELDS = {"key", "key_base64", "value", "value_base64", "lease"}
INFORMATIONAL_FIELDS = {"create_revision", "mod_revision", "version"}
"""The fields that an import ignores, because imported keys get new revisions."""


class KeyFileError(ValueError):
    """The file is not a valid export; the message says where and why."""

    def __init__(self, message: str) -> None:
        # Text that is quoted from the file may contain surrogates, which can't be printed.
        super().__init__(message.encode(errors="backslashreplace").decode())


class KeyValue(Protocol):
    """The fields of a key that an export contains, as a protocol for protobuf and console types."""

    @property
    def key(self) -> bytes: ...
    @property
    def value(self) -> bytes | None: ...
    @property
    def lease(self) -> int: ...
    @property
    def create_revision(self) -> int: ...
    @property
    def mod_revision(self) -> int: ...
    @property
    def version(self) -> int: ...


@dataclass(frozen=True, slots=True)
class KeyFileEntry:
    """One key read from an export file. `line` is the line number at which it begins."""

    key: bytes
    value: bytes
    lease: int
    line: int


def encode_entry(key: KeyValue, kind: str) -> bytes:
    return _encode(_fields(key), kind)


def encode_error(reason: str, kind: str) -> bytes:
    """Encode the last line of a failed export, so that the file isn't mistaken for a complete
    one."""
    return _encode({"error": f"this export is not complete: {reason}"}, kind)


def _encode(fields: dict[str, Any], kind: str) -> bytes:
    if kind == "ndjson":
        return json.dumps(fields, ensure_ascii=False).encode() + b"\n"
    text: str = yaml.dump(
        [fields], Dumper=_Dumper, allow_unicode=True, sort_keys=False, width=2**20
    )
    return text.encode()


class _Dumper(yaml.SafeDumper):
    """A YAML dumper that writes multi-line text as a block and escapes unusual line breaks."""


def _represent_text(dumper: yaml.SafeDumper, text: str) -> yaml.ScalarNode:
    style = '"' if UNSAFE.search(text) else "|" if "\n" in text else None
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style)


UNSAFE = re.compile(
    "[^\n\t -~\u00a0-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]|[\u2028\u2029\ufeff]"
)
_Dumper.add_representer(str, _represent_text)


def _fields(key: KeyValue) -> dict[str, Any]:
    fields: dict[str, Any] = _text("key", key.key) | _text("value", key.value or b"")
    if key.lease:
        fields["lease"] = f"{key.lease:x}"
    numbers = {name: getattr(key, name) for name in ("create_revision", "mod_revision", "version")}
    # 64-bit numbers are strings, because JavaScript would round them.
    return fields | {name: str(number) for name, number in numbers.items()}


def _text(name: str, data: bytes) -> dict[str, str]:
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def read_entries(stream: IO[bytes], kind: str) -> Iterator[KeyFileEntry]:
    """Yield the entries of a file. Of NDJSON and YAML, only one value is in memory at a time.
    Raises KeyFileError."""
    fields = _ndjson(stream) if kind == "ndjson" else _yaml(stream)
    seen: set[bytes] = set()
    for line, found in fields:
        entry = _entry(found, line)
        if (digest := key_digest(entry.key)) in seen:
            raise KeyFileError(f"line {line}: duplicate key")
        seen.add(digest)
        yield entry


def key_digest(key: bytes) -> bytes:
    """Return a short substitute for a key, for large sets of keys."""
    return blake2b(key, digest_size=16).digest()


def _ndjson(stream: IO[bytes]) -> Iterator[tuple[int, Any]]:
    number = 0
    while text := stream.readline(LINE_BYTES_MAX + 1):
        number += 1
        if len(text) > LINE_BYTES_MAX:
            raise KeyFileError(
                f"line {number}: longer than {LINE_BYTES_MAX} bytes; {LARGE_FILE_ADVICE}"
            )
        if number == 1 and _begins_document(text):
            for fields in _document(text + stream.read(LINE_BYTES_MAX + 1 - len(text))):
                yield number, fields
        elif text.strip():
            yield number, _json(text, number, FIELDS_MAX)


def _json(data: bytes, line: int, fields_max: int) -> Any:
    """Parse JSON. Objects become tuples of (name, value)."""
    try:
        text = data.decode("utf-8-sig")
        structure = JSON_STRING.sub("", text, count=2 * fields_max)
        containers = structure.count("[") + structure.count("{")
        if max(structure.count(","), containers) < fields_max:
            return json.loads(text, object_pairs_hook=tuple)
    except (ValueError, RecursionError) as error:
        raise KeyFileError(f"line {line}: no JSON: {error}") from None
    raise KeyFileError(f"line {line}: too many fields; use one line for each key, as exports do")


def _begins_document(line: bytes) -> bool:
    """Whether a file's first line opens a JSON object that isn't a one-line entry."""
    found = FIRST_FIELD.match(line)
    if found is None:
        return False
    name = (found[1] or b"").decode(errors="replace")
    return name not in {*FIELDS, *INFORMATIONAL_FIELDS, "error"}


def _document(data: bytes) -> Iterator[Any]:
    """Yield the entries of a file that is one JSON object."""
    if len(data) > LINE_BYTES_MAX:
        raise KeyFileError(
            f"the JSON object is longer than {LINE_BYTES_MAX} bytes; {LARGE_FILE_ADVICE}"
        )
    pairs = _json(data, 1, DOCUMENT_FIELDS_MAX)
    fields = dict(pairs)
    if isinstance(fields.get("header"), tuple):
        yield from _etcdctl_entries(fields.get("kvs", []))
    elif fields.keys() & FIELDS:  # a single entry, possibly with a mistake
        yield pairs
    else:
        for key, value in pairs:
            if not isinstance(value, str):
                raise KeyFileError(f"the value of {key[:100]!r} must be text, in quotes")
            yield ("key", key), ("value", value)


def _etcdctl_entries(kvs: Any) -> Iterator[Any]:
    """Convert the `kvs` of `etcdctl get -w json`, which omits empty values."""
    if not isinstance(kvs, list) or not all(isinstance(pairs, tuple) for pairs in kvs):
        raise KeyFileError("kvs must be a list of objects")
    if kvs and not any("value" in dict(pairs) for pairs in kvs):
        raise KeyFileError("the file has no values; run etcdctl without --keys-only")
    for fields in map(dict, kvs):
        lease = fields.get("lease", 0)
        yield (
            ("key_base64", fields.get("key", "")),
            ("value_base64", fields.get("value", "")),
            ("lease", f"{lease:x}" if isinstance(lease, int) else lease),
        )


def _yaml(stream: IO[bytes]) -> Iterator[tuple[int, Any]]:
    """Yield the mappings of a YAML list from parser events, without loading the whole document."""
    try:
        yield from _mappings(yaml.parse(stream, Loader=yaml.SafeLoader))
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        where = f"line {mark.line + 1}: " if mark else ""
        problem = getattr(error, "problem", None) or str(error)
        raise KeyFileError(f"{where}no YAML: {problem}") from None
    except UnicodeDecodeError:
        raise KeyFileError("the file is not UTF-8") from None
    except KeyFileError:
        raise
    except (ValueError, OverflowError) as error:  # PyYAML doesn't check the range of escapes
        raise KeyFileError(f"no YAML: {error}") from None


def _mappings(events: Iterator[Any]) -> Iterator[tuple[int, Any]]:
    found: list[tuple[str, str]] = []
    depth, name, line = 0, None, 0
    for event in events:
        at = event.start_mark.line + 1
        if isinstance(event, yaml.SequenceStartEvent | yaml.MappingStartEvent):
            depth += 1
            if isinstance(event, yaml.MappingStartEvent) is (depth == 1) or depth > 2:
                raise KeyFileError(
                    f"line {at}: a list of entries is expected, each of plain fields"
                )
            if depth == 2:
                found, name, line = [], None, at
        elif isinstance(event, yaml.SequenceEndEvent | yaml.MappingEndEvent):
            if depth == 2:
                yield line, tuple(found)
            depth -= 1
        elif isinstance(event, yaml.AliasEvent):
            raise KeyFileError(f"line {at}: aliases are not read")
        elif isinstance(event, yaml.ScalarEvent):
            if depth != 2:
                raise KeyFileError(f"line {at}: a list of entries is expected")
            if event.tag not in (None, "!", "tag:yaml.org,2002:str"):
                raise KeyFileError(f"line {at}: tags are not read; use value_base64 for bytes")
            if name is None:
                name = event.value
                continue
            if event.implicit[0] and event.value in {"", "~", "null"}:
                raise KeyFileError(f"line {at}: {name} is nothing; empty text is written ''")
            if len(found) >= FIELDS_MAX:
                raise KeyFileError(f"line {line}: too many fields")
            found.append((name, event.value))
            name = None


def _entry(pairs: Any, line: int) -> KeyFileEntry:
    """Check a mapping, which is given as a tuple of (name, value) so that duplicates show."""
    if not isinstance(pairs, tuple):
        raise KeyFileError(f"line {line}: an entry is a mapping of fields")
    fields: dict[str, Any] = {}
    for name, content in pairs:
        if name in fields:
            raise KeyFileError(f"line {line}: duplicate field {name!r}")
        fields[name] = content
    if "error" in fields:
        raise KeyFileError(f"line {line}: {fields['error']}")
    unknown = fields.keys() - FIELDS - INFORMATIONAL_FIELDS
    if unknown:
        raise KeyFileError(f"line {line}: {min(unknown)!r} is no field of an entry")
    key, value = (_bytes(fields, name, line) for name in ("key", "value"))
    if not key:
        raise KeyFileError(f"line {line}: a key has at least one byte")
    return KeyFileEntry(key, value, _lease(fields.get("lease", ""), line), line)


def _bytes(fields: dict[str, Any], name: str, line: int) -> bytes:
    given = [field for field in (name, f"{name}_base64") if field in fields]
    if len(given) != 1:
        raise KeyFileError(f"line {line}: an entry has either {name} or {name}_base64")
    text = fields[given[0]]
    if not isinstance(text, str):
        raise KeyFileError(f"line {line}: {given[0]} is text, in quotes")
    try:
        return text.encode() if given[0] == name else base64.b64decode(text, validate=True)
    except ValueError:
        raise KeyFileError(f"line {line}: {given[0]} is not what it says it is") from None


def _lease(text: Any, line: int) -> int:
    try:
        lease = int(str(text), 16) if text else 0
    except ValueError:
        lease = None
    if lease is None or not -INT64_MAX - 1 <= lease <= INT64_MAX:
        raise KeyFileError(f"line {line}: a lease is an id in hexadecimal")
    return lease
