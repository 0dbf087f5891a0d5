"""Reads and writes the NDJSON and YAML files that the console and `kvctl` use to export keys.

A file has one entry for each key. In NDJSON, an entry is a line such as {"key": "a", "value": "1"}.
Bytes that aren't UTF-8 are written in base64, as `key_base64` and `value_base64`. Lease IDs are
written in hexadecimal, and are valid only in the original cluster (see `batches.Leased`).

An import also accepts:

- an entry whose value is a mapping or a list, which is stored as JSON;
- a JSON list of entries;
- the output of `etcdctl get -w json`;
- a JSON or YAML mapping from keys to values (key_mappings.py).

Two special entries describe the export itself: `error` ends an export that has failed, and
`partial` begins one that has only some of the keys under its prefix.

An export also shows whether it was cut off, in ways that other programs ignore. In NDJSON, each
entry but the last has "more": true, and the first has "first": true. YAML begins and ends with a
comment, so that people can still add entries anywhere, or join files."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from hashlib import sha256
from typing import IO, Any, Protocol

import yaml

from kvserver.admin.imports.key_mappings import YAML_NUMBER, Pairs, Split, flattened, json_text
from kvserver.admin.imports.key_syntax import (
    CONVERSION_ADVICE,
    SECOND_DOCUMENT,
    JsonNumber,
    Part,
    Unquoted,
    json_parts,
    yaml_parts,
)
from kvserver.admin.imports.key_syntax import KeyFileError as KeyFileError

NEEDS_ESCAPE = re.compile(
    "[^\n\t -~\u00a0-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]|[\u2028\u2029\ufeff]"
)
"""Matches the characters that YAML preserves only as escapes in double quotes."""
BEYOND_16_BITS = re.compile("[\U00010000-\U0010ffff]")
YamlWriter = getattr(yaml, "CSafeDumper", yaml.SafeDumper)
INT64_MAX = 2**63 - 1
FORMATS = ("ndjson", "yaml")
FIELDS = {"key", "key_base64", "value", "value_base64", "lease"}
INFORMATIONAL_FIELDS = {"create_revision", "mod_revision", "version"}
"""The fields that an import ignores, because imported keys get new revisions."""
ETCDCTL_FIELDS = {"header", "kvs", "count", "more"}
BASE64 = re.compile(r"(?:[A-Za-z0-9+/]{4})*+(?:[A-Za-z0-9+/]{3}=|[A-Za-z0-9+/]{2}==)?")
ASSIGNMENT = re.compile(r"""[\w.-]++(?: ++= |=["'])""")
"""Matches the beginning of a TOML line. YAML takes `a = "b: c"` for a name and a value."""
YAML_START = "# Start of Keydeck export"
YAML_END = "# End of Keydeck export"
YAML_MARK = re.compile(f"[\r\n]({YAML_START}|{YAML_END})".encode())
NDJSON_END_ADVICE = """remove "more" from the last entry, as with sed '$s/, "more": true//'"""
NAMES_LENGTH_MAX = 32 * 2**20
"""The limit on the total length of the names that one mapping is split into. Each name repeats
those of its parents, so a small file with one long name could otherwise fill the memory."""
YES_OR_NO = (
    "yes, no, on and off are stored as text, which programs such as Traefik don't accept as "
    "booleans. Write true or false, or quote the text"
)
TEMPLATE = (
    "a template with {{ is stored as it is. Traefik expands templates only in its files, and not "
    "in keys, so write the resulting text"
)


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
    """One key to import. `lost_line_end` says that the value is a file without its line end.
    `is_listed` says that the key is from a list of entries, and `is_exported` that this list is
    from an export or etcdctl. `doubt` says why a program may misread the value. `is_renamed` says
    that the key has another name in the file."""

    key: bytes
    value: bytes
    lease: int = 0
    lost_line_end: bool = False
    is_listed: bool = False
    is_exported: bool = False
    doubt: str = ""
    is_renamed: bool = False


Item = KeyFileEntry | Split


def format_of_file(name: str) -> str:
    """Return the one of FORMATS that a file's name suggests."""
    return "yaml" if name.lower().endswith((".yaml", ".yml")) else "ndjson"


def encode_start(kind: str) -> bytes:
    """Encode what comes before the first key of an export. `kind` is one of FORMATS."""
    # The mark has the second line, because the first may continue a file that was cut off.
    return f"#\n{YAML_START}\n".encode() if kind == "yaml" else b""


def encode_entry(
    key: KeyValue, kind: str, *, is_first: bool = False, has_more: bool = False
) -> bytes:
    """Encode one key for an export. `has_more` says that another key follows."""
    fields = _export_fields(key, kind)
    if is_first and kind == "ndjson":
        fields["first"] = True
    if has_more and kind == "ndjson":
        fields["more"] = True
    return _encode(fields, kind)


def encode_end(kind: str) -> bytes:
    """Encode what comes after the last key of an export."""
    return f"{YAML_END}\n".encode() if kind == "yaml" else b""


def encode_error(reason: str, kind: str) -> bytes:
    """Encode the last line of a failed export, so that the file isn't mistaken for a complete
    one."""
    return _encode({"error": f"this export is not complete: {reason}"}, kind)


def encode_partial(reason: str, kind: str) -> bytes:
    """Encode the first line of an export that omits keys, so that no import deletes these keys."""
    return _encode({"partial": reason}, kind)


def _encode(fields: dict[str, Any], kind: str) -> bytes:
    if kind == "ndjson":
        return json.dumps(fields, ensure_ascii=False).encode() + b"\n"
    # libyaml is several times as fast, but would escape emoji, and with them a text's line breaks.
    is_fast = all(text.isascii() or not BEYOND_16_BITS.search(text) for text in fields.values())
    pairs = [(_yaml_scalar(name), _yaml_scalar(text)) for name, text in fields.items()]
    entry = yaml.MappingNode("tag:yaml.org,2002:map", pairs)
    text: str = yaml.serialize(
        yaml.SequenceNode("tag:yaml.org,2002:seq", [entry]),
        Dumper=YamlWriter if is_fast else yaml.SafeDumper,
        allow_unicode=True,
        width=2**20,
    )
    return text.encode()


def _yaml_scalar(text: str) -> yaml.ScalarNode:
    """Return a node that writes multi-line text as a block, and escapes unusual line breaks."""
    style: str | None = None
    # A block that ends with a blank line would end the document, and with it the list of entries.
    if NEEDS_ESCAPE.search(text) or text == "\n" or text.endswith("\n\n"):
        style = '"'
    elif "\n" in text:
        style = "|"
    elif YAML_NUMBER.fullmatch(text):
        style = "'"
    return yaml.ScalarNode("tag:yaml.org,2002:str", text, style=style)


def _export_fields(key: KeyValue, kind: str) -> dict[str, Any]:
    fields: dict[str, Any] = text_or_base64_field("key", key.key) | text_or_base64_field(
        "value", key.value or b""
    )
    if key.lease:
        fields["lease"] = f"{key.lease:x}"
    if kind == "yaml":  # people compare these files, and revisions differ between clusters
        return fields
    # 64-bit numbers are strings, because JavaScript would round them.
    fields["create_revision"] = str(key.create_revision)
    fields["mod_revision"] = str(key.mod_revision)
    fields["version"] = str(key.version)
    return fields


def text_or_base64_field(name: str, data: bytes) -> dict[str, str]:
    try:
        return {name: data.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def read_entries(
    stream: IO[bytes], kind: str, *, must_be_complete: bool = False
) -> Iterator[KeyFileEntry]:
    """Like `read_items`, but yield only the entries."""
    items = read_items(stream, kind, must_be_complete=must_be_complete)
    return (item for item in items if isinstance(item, KeyFileEntry))


def read_items(stream: IO[bytes], kind: str, *, must_be_complete: bool = False) -> Iterator[Item]:
    """Yield the entries of a file, and the places where a mapping was split into entries.

    `kind` is one of FORMATS. Raises `KeyFileError` if the file is malformed, repeats a key, or
    comes from a failed or cut-off export. With `must_be_complete`, it is also raised if the
    file says that it omits keys.

    NDJSON and YAML lists are read one entry at a time, and the other forms as a whole."""
    seen: set[bytes] = set()
    has_more = False
    first_revisions = None  # those of the previous line, if it begins an export
    marks = _MarkReader(stream)
    for place, node in _entry_nodes(yaml_parts(marks) if kind == "yaml" else json_parts(stream)):
        if isinstance(node, Split):
            yield node
            continue
        fields = _entry_fields(node, place)
        if fields.keys() == {"partial"}:
            if must_be_complete:
                raise KeyFileError(
                    f"other keys can't be deleted, because the file is partial: {fields['partial']}"
                )
            continue
        is_first = fields.pop("first", False) is True
        # People add a key by copying a line, and a copy of the first line has its revisions.
        revisions = [fields.get(name) for name in INFORMATIONAL_FIELDS]
        if is_first and has_more and revisions != first_revisions:
            raise KeyFileError(
                f"{place}: an export begins here, but the one before it ends early. Export the "
                'keys again. If you have only copied or moved this line, remove "first" from it'
            )
        first_revisions = revisions if is_first else None
        has_more = fields.pop("more", False) is True
        is_listed = not isinstance(node, _SplitPairs)
        is_exported = is_listed and (marks.has_start or "mod_revision" in fields)
        entry = _parse_entry(fields, place, is_listed=is_listed, is_exported=is_exported)
        digest = key_digest(entry.key)
        if digest in seen:
            name = entry.key[:200].decode(errors="backslashreplace")
            raise KeyFileError(f"{place}: duplicate key {name!r}")
        seen.add(digest)
        yield entry
    if marks.lacks_end or has_more:
        remedy = NDJSON_END_ADVICE if has_more else f'add the line "{YAML_END}"'
        raise KeyFileError(
            "the export ends early. Export the keys again. "
            f"To import only these keys on purpose, {remedy}"
        )


class _SplitPairs(tuple[tuple[str, Any], ...]):
    """The fields of an entry that was split from a mapping."""


class _MarkReader:
    """Passes a YAML file to the parser, and looks for the comments around an export, which the
    parser doesn't report."""

    def __init__(self, stream: IO[bytes]) -> None:
        self.has_start = False
        self.lacks_end = False
        self._stream = stream
        self._recent = b"\n"

    def read(self, size: int = -1, /) -> bytes:
        data = self._stream.read(size)
        # Without zero bytes and byte order marks, the comments are the same in UTF-8 and UTF-16.
        text = data.translate(None, b"\0\xef\xbb\xbf\xfe\xff")
        self._recent = self._recent[-len(YAML_START) :] + text
        for mark in YAML_MARK.findall(self._recent):
            is_start = mark.decode() == YAML_START
            if is_start and self.lacks_end:
                raise KeyFileError(
                    "an export ends early, and another one follows it. Export the keys again"
                )
            self.has_start |= is_start
            self.lacks_end = is_start
        return data


def key_digest(key: bytes) -> bytes:
    """Return a 16-byte hash of a key. A set of hashes needs less memory than a set of long keys."""
    return sha256(key).digest()[:16]


def _entry_nodes(parts: Iterable[Part]) -> Iterator[tuple[str, Any]]:
    """Yield the place and the unchecked fields of each entry in a file, or else a `Split`."""
    has_mapping = False
    for part in parts:
        if not part.is_document:
            yield part.place, part.node
        elif not isinstance(part.node, tuple):
            raise KeyFileError(
                f"{part.place}: expected a mapping, or a list of entries. {CONVERSION_ADVICE}"
            )
        elif _is_entry(fields := dict(part.node)):
            if fields.keys() == {"partial"}:
                raise KeyFileError(
                    f'{part.place}: "partial" alone marks a partial export that has no keys. To '
                    'store a key with this name, write {"key": "partial", "value": "…"}'
                )
            yield part.place, part.node
        elif _is_etcdctl_output(fields):
            yield from _etcdctl_entries(fields)
        elif has_mapping:
            raise KeyFileError(f"{part.place}: {SECOND_DOCUMENT}")
        else:
            has_mapping = True
            yield from _mapping_entries(part.node)


def _is_entry(fields: dict[str, Any]) -> bool:
    """Whether a mapping is a single entry, possibly with a mistake. A mapping from keys to values
    may use the same names, such as {"version": 2} or {"key": "secret", "host": "db"}."""
    names = {name.removesuffix("_base64") for name in fields}
    if names in ({"error"}, {"partial"}):
        return all(isinstance(node, str) for node in fields.values())
    return names >= {"key", "value"} or ("key" in names and names <= FIELDS | INFORMATIONAL_FIELDS)


def _is_etcdctl_output(fields: dict[str, Any]) -> bool:
    """Whether a mapping is the output of etcdctl, or has some of its fields. New releases of etcd
    add fields, so unknown names prove nothing."""
    header = fields.get("header")
    kvs = fields.get("kvs")
    if isinstance(kvs, list):
        has_revisions = any(isinstance(kv, tuple) and "mod_revision" in dict(kv) for kv in kvs)
        return has_revisions or isinstance(header, tuple)
    if isinstance(header, tuple) and fields.keys() <= ETCDCTL_FIELDS:
        return "revision" in dict(header)
    return fields.keys() >= {"cluster_id", "member_id", "revision", "raft_term"}


def _mapping_entries(mapping: Pairs) -> Iterator[tuple[str, Any]]:
    for name, _ in mapping:
        if isinstance(name, Unquoted) and ASSIGNMENT.match(name):
            raise KeyFileError(f"line {name.line}: this isn't YAML. {CONVERSION_ADVICE}")
    names_length = 0
    try:
        for item in flattened(mapping):
            names_length += len(item.key if isinstance(item, Split) else item[0])
            if names_length > NAMES_LENGTH_MAX:
                raise KeyFileError(
                    f"the names of the mapping's keys exceed {NAMES_LENGTH_MAX >> 20} MiB in all. "
                    "Shorten the names, or divide the file"
                )
            if isinstance(item, Split):
                yield "", item
            else:
                key, value = item
                yield f"at {key[:200]!r}", _SplitPairs((("key", key), ("value", value)))
    except RecursionError:
        raise KeyFileError("the mapping is nested too deeply") from None


def _etcdctl_entries(output: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Convert the output of `etcdctl get -w json`, which omits empty values."""
    kvs = output.get("kvs", [])
    if not isinstance(kvs, list) or not all(isinstance(pairs, tuple) for pairs in kvs):
        raise KeyFileError("the field kvs must be a list of objects")
    if kvs and not any("value" in dict(pairs) for pairs in kvs):
        raise KeyFileError("the file has no values; run etcdctl without --keys-only")
    if output.get("more") or output.get("count", str(len(kvs))) != str(len(kvs)):
        yield "count", (("partial", "etcdctl has printed only some of the keys"),)
    for number, fields in enumerate(map(dict, kvs), 1):
        lease = fields.get("lease", "")
        is_decimal = isinstance(lease, str) and re.fullmatch("-?[0-9]{1,19}", lease)
        pairs = (
            ("key_base64", fields.get("key", "")),
            ("value_base64", fields.get("value", "")),
            ("lease", f"{int(lease):x}" if is_decimal else lease),
            ("mod_revision", ""),  # marks the entry as exported
        )
        yield f"entry {number}", pairs


def _entry_fields(node: Any, place: str) -> dict[str, Any]:
    if not isinstance(node, tuple):
        # YAML takes the `[section]` of TOML or INI for a list.
        raise KeyFileError(
            f"{place}: an entry must be an object with a key and a value. {CONVERSION_ADVICE}"
        )
    fields: dict[str, Any] = {}
    for name, content in node:
        if name in fields:
            raise KeyFileError(f"{place}: duplicate field {name!r}")
        fields[name] = content
    return fields


def _parse_entry(
    fields: dict[str, Any], place: str, *, is_listed: bool, is_exported: bool
) -> KeyFileEntry:
    if "error" in fields:
        raise KeyFileError(f"{place}: {fields['error']}")
    unknown = fields.keys() - FIELDS - INFORMATIONAL_FIELDS
    if unknown:
        raise KeyFileError(f"{place}: unknown field {min(unknown)!r}; expected key, value or lease")
    if _is_from_etcdctl(fields):
        raise KeyFileError(
            f"{place}: this is a part of etcdctl's output, which has its keys and values in "
            "base64. Import the whole output. If the text is already decoded, remove the revisions"
        )
    key = _parse_bytes(fields, "key", place)
    if not key:
        raise KeyFileError(f"{place}: key must not be empty")
    value = _parse_bytes(fields, "value", place)
    lease = _parse_lease(fields.get("lease", ""), place)
    text = fields.get("value")
    doubt = TEMPLATE if not is_listed and b"{{" in value else ""
    if isinstance(text, Unquoted) and text.lower() in ("yes", "no", "on", "off"):
        doubt = YES_OR_NO
    return KeyFileEntry(
        key, value, lease, is_listed=is_listed, is_exported=is_exported, doubt=doubt
    )


def _is_from_etcdctl(fields: dict[str, Any]) -> bool:
    """etcdctl writes revisions as numbers, whereas an export writes them in quotes."""
    if not any(isinstance(fields.get(f"{name}_revision"), Unquoted) for name in ("create", "mod")):
        return False
    texts = (fields.get("key"), fields.get("value", ""))
    return all(isinstance(text, str) and BASE64.fullmatch(text) for text in texts)


def _parse_bytes(fields: dict[str, Any], name: str, place: str) -> bytes:
    """Return the content of the field `name`, or the decoded content of `<name>_base64`."""
    given = [field for field in (name, f"{name}_base64") if field in fields]
    if len(given) != 1:
        raise KeyFileError(f"{place}: an entry must have either {name} or {name}_base64")
    [field] = given
    text = fields[field]
    if text is None:
        raise KeyFileError(f'{place}: {field} must not be null; write "" for an empty string')
    if field == "value" and isinstance(text, bool | list | tuple):
        try:
            text = json_text(text, place)
        except RecursionError:
            raise KeyFileError(f"{place}: the value is nested too deeply") from None
    if not isinstance(text, str) or (isinstance(text, JsonNumber) and field != "value"):
        raise KeyFileError(f"{place}: {field} must be a quoted string")
    is_base64 = field != name
    try:
        return base64.b64decode(text, validate=True) if is_base64 else text.encode()
    except ValueError:
        encoding = "base64" if is_base64 else "UTF-8"
        raise KeyFileError(f"{place}: {field} is not valid {encoding}") from None


def _parse_lease(text: Any, place: str) -> int:
    if not text or text == "0":
        return 0
    if not isinstance(text, str) or isinstance(text, JsonNumber):
        raise KeyFileError(f"{place}: lease must be a quoted string with the ID in hexadecimal")
    try:
        lease = int(text, 16)
    except ValueError:
        lease = None
    if lease is None or not -INT64_MAX - 1 <= lease <= INT64_MAX:
        raise KeyFileError(f"{place}: lease must be a 64-bit ID in hexadecimal")
    return lease
