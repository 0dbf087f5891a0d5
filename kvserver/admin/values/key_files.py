"""Reads and writes the NDJSON and YAML files that the console and `kvctl` use to export keys.

A file has one entry for each key. In NDJSON, an entry is a line such as {"key": "a", "value": "1"}.
Bytes that aren't UTF-8 are written in base64, as `key_base64` and `value_base64`. Lease IDs are
written in hexadecimal, and are valid only in the original cluster (see `batches.Leased`).

An import also accepts a "document", which is a file that consists of one JSON object:

- the output of `etcdctl get -w json`;
- an object that maps keys to values, such as {"a": "1", "b": "2"}."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import sha256
from typing import IO, Any, Protocol

import yaml

LINE_BYTES_MAX = 16 * 1024 * 1024
"""The length limit of a line: enough for the largest value that a server accepts by default, even
with every byte escaped."""

FIELDS_MAX = 100
"""The maximum number of fields that are parsed for one entry. This limits memory, because a parsed
field is many times larger than its text."""

DOCUMENT_FIELDS_MAX = 300_000
"""The limit on the fields of a file that is one JSON object, which is read as a whole. etcdctl
prints up to six fields for each key."""

LARGE_FILE_ADVICE = "write the file with `kvctl export`, which has one key on each line"
UNKNOWN_FORMAT = (
    "the file doesn't begin with a JSON object. It must have one JSON object on each line, as "
    "`kvctl export` writes them, or be the output of `etcdctl get -w json`. A JSON list isn't "
    "accepted. A YAML export needs a name that ends in .yaml, or `--format yaml` in kvctl"
)
OBJECT_START = re.compile(rb"(?:\xef\xbb\xbf)?\s*(?:\{|$)")
FIRST_FIELD = re.compile(rb'(?:\xef\xbb\xbf)?\s*\{\s*(?:"(?P<name>[^"]*)"|$)')
"""Matches the start of a JSON object, after an optional byte order mark."""
JSON_STRING = re.compile(r'"(?:[^"\\]++|\\.)*+"?')

NEEDS_ESCAPE = re.compile(
    "[^\n\t -~\u00a0-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]|[\u2028\u2029\ufeff]"
)
"""Matches the characters that YAML preserves only as escapes in double quotes."""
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
    """Encode one key for an export. `kind` is one of FORMATS."""
    return _encode(_export_fields(key), kind)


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
    style: str | None = None
    if NEEDS_ESCAPE.search(text):
        style = '"'
    elif "\n" in text:
        style = "|"
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style)


_Dumper.add_representer(str, _represent_text)


def _export_fields(key: KeyValue) -> dict[str, Any]:
    fields: dict[str, Any] = _text_or_base64_field("key", key.key) | _text_or_base64_field(
        "value", key.value or b""
    )
    if key.lease:
        fields["lease"] = f"{key.lease:x}"
    # 64-bit numbers are strings, because JavaScript would round them.
    fields["create_revision"] = str(key.create_revision)
    fields["mod_revision"] = str(key.mod_revision)
    fields["version"] = str(key.version)
    return fields


def _text_or_base64_field(name: str, data: bytes) -> dict[str, str]:
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def read_entries(stream: IO[bytes], kind: str) -> Iterator[KeyFileEntry]:
    """Yield the entries of a file. `kind` is one of FORMATS. Raises `KeyFileError` if the file is
    malformed, repeats a key, or comes from a failed export.

    NDJSON and YAML are read one entry at a time. A file that is one JSON object is read as a
    whole."""
    mappings = _read_ndjson(stream) if kind == "ndjson" else _read_yaml(stream)
    seen: set[bytes] = set()
    for line, pairs in mappings:
        entry = _parse_entry(pairs, line)
        digest = key_digest(entry.key)
        if digest in seen:
            raise KeyFileError(f"line {line}: duplicate key")
        seen.add(digest)
        yield entry


def key_digest(key: bytes) -> bytes:
    """Return a 16-byte hash of a key. A set of hashes needs less memory than a set of long keys."""
    return sha256(key).digest()[:16]


def _read_ndjson(stream: IO[bytes]) -> Iterator[tuple[int, Any]]:
    """Yield the line number and the unchecked fields of each entry in a JSON or NDJSON file."""
    number = 0
    while text := stream.readline(LINE_BYTES_MAX + 1):
        number += 1
        if len(text) > LINE_BYTES_MAX:
            raise KeyFileError(
                f"line {number}: longer than {LINE_BYTES_MAX} bytes; {LARGE_FILE_ADVICE}"
            )
        if number == 1 and _begins_document(text):
            rest = stream.read(LINE_BYTES_MAX + 1 - len(text))
            for fields in _document_entries(text + rest):
                yield number, fields
        elif number == 1 and text.strip() and not OBJECT_START.match(text):
            raise KeyFileError(f"line 1: {UNKNOWN_FORMAT}")
        elif text.strip():
            yield number, _parse_json(text, number, FIELDS_MAX)


def _parse_json(data: bytes, line: int, fields_max: int) -> Any:
    """Parse JSON. Objects become tuples of (name, value)."""
    try:
        text = data.decode("utf-8-sig")
        # Estimate the number of fields before parsing, from the punctuation outside of strings.
        structure = JSON_STRING.sub("", text, count=2 * fields_max)
        containers = structure.count("[") + structure.count("{")
        if max(structure.count(","), containers) < fields_max:
            return json.loads(text, object_pairs_hook=tuple)
    except (ValueError, RecursionError) as error:
        raise KeyFileError(f"line {line}: invalid JSON: {error}") from None
    raise KeyFileError(f"line {line}: too many fields; use one line for each key, as exports do")


def _begins_document(line: bytes) -> bool:
    """Whether a file's first line opens a JSON object that isn't a one-line entry."""
    match = FIRST_FIELD.match(line)
    if match is None:
        return False
    name = (match["name"] or b"").decode(errors="replace")
    return name not in {*FIELDS, *INFORMATIONAL_FIELDS, "error"}


def _document_entries(data: bytes) -> Iterator[Any]:
    """Yield the entries of a file that is one JSON object."""
    if len(data) > LINE_BYTES_MAX:
        raise KeyFileError(
            f"the JSON object is longer than {LINE_BYTES_MAX} bytes; {LARGE_FILE_ADVICE}"
        )
    pairs = _parse_json(data, 1, DOCUMENT_FIELDS_MAX)
    fields = dict(pairs)
    if isinstance(fields.get("header"), tuple):
        yield from _etcdctl_entries(fields.get("kvs", []))
    elif fields.keys() & FIELDS:  # a single entry, possibly with a mistake
        yield pairs
    else:
        for key, value in pairs:
            if not isinstance(value, str):
                raise KeyFileError(f"the value of {key[:100]!r} must be a quoted string")
            yield ("key", key), ("value", value)


def _etcdctl_entries(kvs: Any) -> Iterator[Any]:
    """Convert the `kvs` of `etcdctl get -w json`, which omits empty values."""
    if not isinstance(kvs, list) or not all(isinstance(pairs, tuple) for pairs in kvs):
        raise KeyFileError("the field kvs must be a list of objects")
    if kvs and not any("value" in dict(pairs) for pairs in kvs):
        raise KeyFileError("the file has no values; run etcdctl without --keys-only")
    for fields in map(dict, kvs):
        lease = fields.get("lease", 0)
        yield (
            ("key_base64", fields.get("key", "")),
            ("value_base64", fields.get("value", "")),
            ("lease", f"{lease:x}" if isinstance(lease, int) else lease),
        )


def _read_yaml(stream: IO[bytes]) -> Iterator[tuple[int, Any]]:
    """Yield the mappings of a YAML list from parser events, without loading the whole document."""
    try:
        yield from _mappings(yaml.parse(stream, Loader=yaml.SafeLoader))
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        where = f"line {mark.line + 1}: " if mark else ""
        problem = getattr(error, "problem", None) or str(error)
        raise KeyFileError(f"{where}invalid YAML: {problem}") from None
    except UnicodeDecodeError:
        raise KeyFileError("the file is not UTF-8") from None
    except KeyFileError:
        raise
    except (ValueError, OverflowError) as error:  # PyYAML doesn't check the range of escapes
        raise KeyFileError(f"invalid YAML: {error}") from None


def _mappings(events: Iterator[Any]) -> Iterator[tuple[int, Any]]:
    """Yield the line number and the fields of each mapping in a YAML list."""
    is_in_list = False
    for event in events:
        _reject_alias(event)
        line = _line_of(event)
        if isinstance(event, yaml.SequenceStartEvent) and not is_in_list:
            is_in_list = True
        elif isinstance(event, yaml.SequenceEndEvent):
            is_in_list = False
        elif isinstance(event, yaml.MappingStartEvent) and is_in_list:
            yield line, _read_mapping(events, line)
        elif isinstance(event, yaml.CollectionStartEvent | yaml.ScalarEvent):
            raise KeyFileError(
                f"line {line}: expected a list of entries, each with a key and a value"
            )


def _read_mapping(events: Iterator[Any], line: int) -> tuple[tuple[str, str], ...]:
    """Read the (name, value) pairs of the YAML mapping that begins at `line`."""
    pairs: list[tuple[str, str]] = []
    for name_event in events:
        if isinstance(name_event, yaml.MappingEndEvent):
            break
        name = _scalar_text(name_event)
        value_event = next(events)
        value = _scalar_text(value_event)
        is_unquoted, _ = value_event.implicit
        if is_unquoted and value in {"", "~", "null"}:
            raise KeyFileError(
                f"line {_line_of(value_event)}: {name} must not be null; use '' for an empty string"
            )
        if len(pairs) >= FIELDS_MAX:
            raise KeyFileError(f"line {line}: too many fields; expected key, value and lease")
        pairs.append((name, value))
    return tuple(pairs)


def _scalar_text(event: Any) -> str:
    """Return the text of a field's name or value."""
    _reject_alias(event)
    line = _line_of(event)
    if not isinstance(event, yaml.ScalarEvent):
        raise KeyFileError(f"line {line}: expected a string, not a list or a mapping")
    if event.tag not in (None, "!", "tag:yaml.org,2002:str"):
        raise KeyFileError(f"line {line}: YAML tags are not supported; use value_base64 for bytes")
    return str(event.value)


def _reject_alias(event: Any) -> None:
    if isinstance(event, yaml.AliasEvent):
        raise KeyFileError(f"line {_line_of(event)}: YAML aliases are not supported")


def _line_of(event: Any) -> int:
    return int(event.start_mark.line) + 1


def _parse_entry(pairs: Any, line: int) -> KeyFileEntry:
    """Check an entry's fields. `pairs` is a tuple of (name, value), because a dictionary would hide
    duplicate names."""
    if not isinstance(pairs, tuple):
        raise KeyFileError(f"line {line}: an entry must be an object with a key and a value")
    fields: dict[str, Any] = {}
    for name, content in pairs:
        if name in fields:
            raise KeyFileError(f"line {line}: duplicate field {name!r}")
        fields[name] = content
    if "error" in fields:
        raise KeyFileError(f"line {line}: {fields['error']}")
    unknown = fields.keys() - FIELDS - INFORMATIONAL_FIELDS
    if unknown:
        raise KeyFileError(
            f"line {line}: unknown field {min(unknown)!r}; expected key, value or lease"
        )
    key = _parse_bytes(fields, "key", line)
    value = _parse_bytes(fields, "value", line)
    if not key:
        raise KeyFileError(f"line {line}: key must not be empty")
    return KeyFileEntry(key, value, _parse_lease(fields.get("lease", ""), line), line)


def _parse_bytes(fields: dict[str, Any], name: str, line: int) -> bytes:
    """Return the content of the field `name`, or the decoded content of `<name>_base64`."""
    given = [field for field in (name, f"{name}_base64") if field in fields]
    if len(given) != 1:
        raise KeyFileError(f"line {line}: an entry must have either {name} or {name}_base64")
    [field] = given
    text = fields[field]
    if not isinstance(text, str):
        raise KeyFileError(f"line {line}: {field} must be a quoted string")
    is_base64 = field != name
    try:
        return base64.b64decode(text, validate=True) if is_base64 else text.encode()
    except ValueError:
        encoding = "base64" if is_base64 else "UTF-8"
        raise KeyFileError(f"line {line}: {field} is not valid {encoding}") from None


def _parse_lease(text: Any, line: int) -> int:
    if not text:
        return 0
    if not isinstance(text, str):
        raise KeyFileError(f"line {line}: lease must be a quoted string with the ID in hexadecimal")
    try:
        lease = int(text, 16)
    except ValueError:
        lease = None
    if lease is None or not -INT64_MAX - 1 <= lease <= INT64_MAX:
        raise KeyFileError(f"line {line}: lease must be a 64-bit ID in hexadecimal")
    return lease
