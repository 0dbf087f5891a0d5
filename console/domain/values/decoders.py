"""Formats stored values for display, for example as JSON, YAML, text or a hex dump.

Their output is only for display; editing starts from the original bytes. A page shows the first
decoder that fits the value and links to the others.
"""

from __future__ import annotations

import base64
import json
import re
import unicodedata
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from html import escape
from typing import Any

import yaml
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import JsonLexer

from console.domain.values.protobuf_text import is_message, message_text
from kvserver.kubernetes.errors import ObjectError
from kvserver.kubernetes.objects import MAGIC, type_of
from kvserver.kubernetes.objects import decode as decode_object
from kvserver.kubernetes.yaml_text import to_yaml

HIGHLIGHT_BYTES_MAX = 256 * 1024
SHOWN_BYTES_MAX = 512 * 1024
HEX_BYTES_MAX = 64 * 1024
SECRET_VALUES = "secret"
"""The name of the decoder that reveals a Kubernetes Secret's values. Each use of it is audited."""
HIDDEN_VALUE = "••••••••"
YAML_BYTES_MAX = 64 * 1024
"""The maximum size of a value that is tried as YAML, because the parser is slow."""

CONTROL = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")

YamlReader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


@dataclass(frozen=True, slots=True)
class Decoded:
    """A value formatted for display. `text` is plain text, and `html` is a highlighted version or
    None. `size` is the value's length in bytes, and `shown` is how many of them are displayed."""

    text: str
    shown: int
    size: int
    html: str | None = None

    @property
    def is_cut(self) -> bool:
        return self.shown < self.size


@dataclass(frozen=True, slots=True)
class Decoder:
    name: str
    label: str
    fits: Callable[[bytes], bool]
    decode: Callable[[bytes], Decoded]


def editable_text(value: bytes) -> str | None:
    """The value as text, if a browser's text area gives back exactly these bytes; else None.

    Form submission rewrites line ends and an HTML parser replaces NUL, so a value with a carriage
    return or a NUL would be saved back changed.
    """
    if b"\r" in value or b"\0" in value:
        return None
    try:
        return value.decode()
    except UnicodeDecodeError:
        return None


def submitted_bytes(text: str) -> bytes:
    """Encode a submitted text area as bytes, converting the browser's CRLF line ends to LF."""
    return text.replace("\r\n", "\n").replace("\r", "\n").encode()


def why_not_editable(value: bytes) -> str:
    """Return a phrase that explains why a value can't be edited in a browser's text area."""
    try:
        value.decode()
    except UnicodeDecodeError as error:
        return f"byte {error.start} is not UTF-8"
    if b"\0" in value:
        return "it contains a NUL byte, which a web form cannot carry"
    return "it contains carriage returns, which a web form would rewrite"


def is_text(value: bytes) -> bool:
    try:
        text = value.decode()
    except UnicodeDecodeError:
        return False
    return CONTROL.search(text) is None


def is_json(value: bytes) -> bool:
    """Whether the value is a JSON object or array. A single number or word is shown as text."""
    if value.lstrip()[:1] not in (b"{", b"["):
        return False
    try:
        json.loads(value)
    except (ValueError, RecursionError):
        return False
    return True


def visible(text: str) -> str:
    r"""Escape control characters and bidirectional overrides (as `\u202e`), so that a value can't
    change how the page is displayed."""
    return text.translate(_shown)


HIDDEN = frozenset({"Cc", "Cf", "Zl", "Zp"})


class _Shown(dict[int, int | str]):
    """A table for `str.translate` that escapes invisible characters and caches its lookups."""

    def __missing__(self, code: int) -> int | str:
        char = chr(code)
        is_hidden = unicodedata.category(char) in HIDDEN and char not in "\t\n"
        self[code] = found = _escape_char(char) if is_hidden else code
        return found


_shown = _Shown()


def _escape_char(char: str) -> str:
    return f"\\u{ord(char):04x}" if ord(char) < 0x10000 else f"\\U{ord(char):08x}"


def decode_json(value: bytes) -> Decoded:
    # Numbers keep their digits: parsed as text and written back, never through a float.
    tree = json.loads(value, parse_float=_Digits, parse_int=_Digits, object_pairs_hook=_Pairs)
    try:
        text = visible(_first(_pretty(tree, "")))
    except RecursionError:
        return decode_text(value)
    if len(text) > HIGHLIGHT_BYTES_MAX:
        return _cut_text(text, len(value))
    html = highlight(text, JsonLexer(), HtmlFormatter(nowrap=True))
    return Decoded(text, len(value), len(value), html)


class _Digits(str):
    """A JSON number kept as text, so that formatting doesn't change its digits."""


class _Pairs(list[tuple[str, object]]):
    """A JSON object with its members in their original order, including duplicates."""


def _first(pieces: Iterator[str]) -> str:
    """Join pieces of text, but stop once SHOWN_BYTES_MAX is exceeded. Indentation can make a deeply
    nested value a thousand times as long."""
    kept: list[str] = []
    size = 0
    for piece in pieces:
        kept.append(piece)
        size += len(piece)
        if size > SHOWN_BYTES_MAX:
            break
    return "".join(kept)


def _pretty(node: object, indent: str) -> Iterator[str]:
    deeper = indent + "  "
    if isinstance(node, _Pairs):
        before = "{\n"
        for name, item in node:
            yield f"{before}{deeper}{json.dumps(name, ensure_ascii=False)}: "
            yield from _pretty(item, deeper)
            before = ",\n"
        yield f"\n{indent}}}" if node else "{}"
    elif isinstance(node, list) and node:
        before = "[\n"
        for item in node:
            yield before + deeper
            yield from _pretty(item, deeper)
            before = ",\n"
        yield f"\n{indent}]"
    elif isinstance(node, _Digits):
        yield str(node)
    else:
        yield json.dumps(node, ensure_ascii=False)


def decode_text(value: bytes) -> Decoded:
    return _cut_text(value.decode(errors="backslashreplace"), len(value))


def _cut_text(text: str, size: int) -> Decoded:
    if len(text) <= SHOWN_BYTES_MAX:
        return Decoded(visible(text), size, size)
    return Decoded(visible(text[:SHOWN_BYTES_MAX]), min(SHOWN_BYTES_MAX, size - 1), size)


def decode_hex(value: bytes) -> Decoded:
    head = value[:HEX_BYTES_MAX]
    lines = [_hex_line(at, head[at : at + 16]) for at in range(0, len(head), 16)]
    return Decoded("\n".join(lines), len(head), len(value))


def _hex_line(at: int, row: bytes) -> str:
    left, right = row[:8].hex(" "), row[8:].hex(" ")
    printable = "".join(chr(byte) if 32 <= byte < 127 else "·" for byte in row)
    return f"{at:08x}  {left:<23}  {right:<23}  {printable}"


def is_yaml(value: bytes) -> bool:
    """Whether the value is a YAML mapping or list of several lines, and not JSON."""
    if len(value) > YAML_BYTES_MAX or b"\n" not in value.strip() or not is_text(value):
        return False
    if is_json(value):
        return False
    try:
        return all(
            isinstance(tree, yaml.MappingNode | yaml.SequenceNode)
            for tree in yaml.compose_all(value.decode(), Loader=YamlReader)
        )
    except (yaml.YAMLError, RecursionError):
        return False


def decode_yaml(value: bytes) -> Decoded:
    """Highlight YAML without reformatting it, which would lose comments and order."""
    return _highlighted_yaml(value.decode(), len(value))


def _highlighted_yaml(text: str, size: int) -> Decoded:
    """Highlight YAML text. `size` is the size of the original value."""
    text = visible(text)
    try:
        html = "".join(_yaml_html(text))
    except yaml.YAMLError:
        html = None
    return Decoded(text, size, size, html)


def _yaml_html(text: str) -> Iterator[str]:
    """Yield HTML in which keys and quoted strings are highlighted. It uses the YAML scanner,
    because Pygments takes a minute for some values."""
    at = 0
    is_key = False
    for token in yaml.scan(text, Loader=YamlReader):
        if isinstance(token, yaml.ScalarToken):
            start, end = token.start_mark.index, token.end_mark.index
            colour = "nt" if is_key else "s2" if token.style in ("'", '"') else ""
            if colour:
                yield escape(text[at:start])
                yield f'<span class="{colour}">{escape(text[start:end])}</span>'
                at = end
        # An anchor or a tag may come between the key token and the key.
        if not isinstance(token, yaml.AnchorToken | yaml.TagToken):
            is_key = isinstance(token, yaml.KeyToken)
    yield escape(text[at:])


def decode_protobuf(value: bytes) -> Decoded:
    return _cut_text(message_text(value), len(value))


def is_kubernetes(value: bytes) -> bool:
    if not value.startswith(MAGIC):
        return False
    try:
        return bool(decode_object(value))
    except ObjectError:
        return False


def decode_kubernetes(value: bytes) -> Decoded:
    """Show a Kubernetes object like `kubectl get -o yaml`, but hide the values of a Secret."""
    content = decode_object(value)
    if content.get("kind") == "Secret":
        content["data"] = dict.fromkeys(content.get("data") or {}, HIDDEN_VALUE)
    return _object_text(content, value)


def is_secret(value: bytes) -> bool:
    return value.startswith(MAGIC) and is_kubernetes(value) and type_of(value)[1] == "Secret"


def decode_secret(value: bytes) -> Decoded:
    """Show a Secret with its text values under `stringData`; binary values stay in base64."""
    content = decode_object(value)
    texts = {}
    for name, encoded in list((content.get("data") or {}).items()):
        data = base64.b64decode(encoded)
        if is_text(data):
            texts[name] = data.decode()
            del content["data"][name]
    return _object_text(content | {"stringData": texts}, value)


def _object_text(content: dict[str, Any], value: bytes) -> Decoded:
    text = to_yaml(content)
    if len(text) > YAML_BYTES_MAX:
        return _cut_text(text, len(value))
    return _highlighted_yaml(text, len(value))


DECODERS = (
    Decoder("kubernetes", "Kubernetes", is_kubernetes, decode_kubernetes),
    Decoder(SECRET_VALUES, "Show secret values", is_secret, decode_secret),
    Decoder("json", "JSON", is_json, decode_json),
    Decoder("yaml", "YAML", is_yaml, decode_yaml),
    Decoder("text", "Text", is_text, decode_text),
    Decoder("protobuf", "Protobuf guess", is_message, decode_protobuf),
    Decoder("hex", "Hex", lambda value: True, decode_hex),
)


def fitting(value: bytes) -> list[Decoder]:
    """Return the decoders that can display `value`, the best first. The hex dump is always
    included."""
    return [decoder for decoder in DECODERS if decoder.fits(value)]
