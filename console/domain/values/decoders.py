"""Formats stored values for display, for example as JSON, YAML, text or a hex dump.

etcd doesn't store a value's format, so each format has a `Decoder` that tests whether a value fits
it. A page shows the output of the first decoder that fits, and links to the other fitting decoders.
This output is only for display; editing starts from the original bytes.
"""

from __future__ import annotations

import codecs
import json
import re
import string
import unicodedata
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from html import escape

import yaml
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import JsonLexer

from console.domain.values.masking import masked
from console.domain.values.protobuf_text import is_message, message_text
from kvserver.admin.history.change_summary import readable_object
from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.objects import MAGIC, try_decompress
from kvserver.admin.kubernetes_objects.objects import decode as decode_object
from kvserver.admin.kubernetes_objects.yaml_text import to_yaml
from kvserver.admin.values import message_pack
from kvserver.admin.values.encodings import GZIP_MAGIC, from_base64, from_gzip
from kvserver.admin.values.value_check import (
    YamlReader,
    content_format,
    is_json,
    is_text,
)
from kvserver.limits import INFLATED_BYTES_MAX

SHOWN_BYTES_MAX = 512 * 1024
HEX_BYTES_MAX = 64 * 1024
YAML_BYTES_MAX = 64 * 1024
"""The maximum size of a value that is tried as YAML, because the parser is slow."""
SYNTAX = (string.punctuation + string.whitespace + "bfnrt").encode()
"""The characters in which the JSON and the YAML of an object differ. The letters are those of
escapes such as `\\n`."""
INDENTATION_DIGIT = re.compile(r"(?:^|\|)\d(?=[-+]?(?:\s|$))")
"""Matches a digit that may be from YAML's header of an indented text, such as `|2-`."""
DIFFERS_IN_YAML = re.compile(
    r"\\u00[01]|e[-+]\d+[,\]}]|[\x7f-\x9f\u2028\u2029\ud800-\udfff\ufeff\ufffe-\U0010ffff]"
)
"""Matches JSON that YAML may write with other letters: exponents, and unusual characters."""

MANAGED_FIELDS = (
    re.compile(
        r'^(?P<title>  <span class="nt">managedFields</span>:)\n(?P<content>(?:  [- ] .*\n)+)',
        re.MULTILINE,
    ),
    re.compile(
        r'^(?P<title><span class="w"> {4}</span><span class="nt">(?:"|&quot;)managedFields\b.*)\n'
        r'(?P<content>(?:<span class="w"> {6}.*\n)+)',
        re.MULTILINE,
    ),
)
"""The first line and the content of `metadata.managedFields`, in highlighted YAML and JSON."""


@dataclass(frozen=True, slots=True)
class Decoded:
    """A value that is formatted for display.

    `text` is plain text, and `html` is the same text with highlighting, or None. Both are only for
    display. `unescaped` is the text to copy: it lacks the added indentation and escapes. The value
    has `size` bytes, of which `shown` are displayed. If `is_size_known` is false, the value may be
    larger than `size`."""

    text: str
    unescaped: str
    shown: int
    size: int
    html: str | None = None
    is_size_known: bool = True
    is_masked: bool = False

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
    """Return the value as text for a browser's text area, or None if editing there would damage it.

    The value must be UTF-8 without NUL, which an HTML parser replaces, and without a lone carriage
    return, which form submission turns into a line break."""
    if value.count(b"\r") != value.count(b"\r\n") or b"\0" in value:
        return None
    try:
        return value.decode()
    except UnicodeDecodeError:
        return None


def copyable_text(data: bytes) -> str | None:
    """Return a key or value as text, or None if the clipboard can't hold it unchanged."""
    try:
        return None if b"\0" in data else data.decode()
    except UnicodeDecodeError:
        return None


def line_endings_of(text: str) -> str:
    """Return "crlf" if all lines end with CRLF, "mixed" if only some do, and "" if none does."""
    if "\r\n" not in text:
        return ""
    return "crlf" if text.count("\r\n") == text.count("\n") else "mixed"


def submitted_bytes(text: str, line_end: str = "\n") -> bytes:
    """The text of a text area, with `line_end` instead of the CRLF that browsers always send."""
    return text.replace("\r\n", "\n").replace("\r", "\n").replace("\n", line_end).encode()


def why_not_editable(value: bytes) -> str:
    """Return a phrase that explains why a value can't be edited in a browser's text area."""
    try:
        value.decode()
    except UnicodeDecodeError as error:
        return f"byte {error.start} is not UTF-8"
    if b"\0" in value:
        return "it contains a NUL byte, which a web form can't submit"
    return "it contains a lone carriage return, which a web form would rewrite"


def visible(text: str) -> str:
    r"""Escape control characters and bidirectional overrides (as `\u202e`), so that a value can't
    change how the page is displayed. CRLF is kept; pages mark it (invisible.py)."""
    return "\r\n".join(part.translate(_escape_table) for part in text.split("\r\n"))


def arrows_in_order(text: str) -> str:
    """Make `old → new` read from left to right. Between Arabic or Hebrew words, a browser would
    swap the two sides without turning the arrow."""
    is_right_to_left = any(unicodedata.bidirectional(each) in ("R", "AL") for each in text)
    return text.replace("→", "\N{LEFT-TO-RIGHT MARK}→") if is_right_to_left else text


HIDDEN = frozenset({"Cc", "Cf", "Cs", "Zl", "Zp"})
"""The Unicode categories to escape: control, format, surrogate, line and paragraph separator."""


class _EscapeTable(dict[int, int | str]):
    """A table for `str.translate` that escapes invisible characters and caches its lookups."""

    def __init__(self, escape_char: Callable[[str], str]) -> None:
        super().__init__()
        self._escape_char = escape_char

    def __missing__(self, code: int) -> int | str:
        char = chr(code)
        is_hidden = unicodedata.category(char) in HIDDEN and char not in "\t\n"
        self[code] = self._escape_char(char) if is_hidden else code
        return self[code]


def _escape_char(char: str) -> str:
    return f"\\u{ord(char):04x}" if ord(char) < 0x10000 else f"\\U{ord(char):08x}"


_escape_table = _EscapeTable(_escape_char)
_json_escape_table = _EscapeTable(lambda char: json.dumps(char)[1:-1])
"""Keeps JSON valid, which has no escape with eight digits."""


def json_text(value: bytes) -> str:
    """Format valid JSON as pages show it, up to about SHOWN_BYTES_MAX. Raises RecursionError if it
    is nested too deeply."""
    # Numbers keep their digits: parsed as text and written back, never through a float.
    tree = json.loads(
        value, parse_float=_JsonNumber, parse_int=_JsonNumber, object_pairs_hook=_JsonObject
    )
    return _join_limited(_pretty(tree, "")).translate(_json_escape_table)


def decode_json(value: bytes) -> Decoded:
    try:
        text = json_text(value)
    except RecursionError:
        return decode_text(value)
    stored = value.decode(errors="backslashreplace")
    if len(text) > SHOWN_BYTES_MAX:
        return replace(_cut_text(text, len(value)), unescaped=stored)
    return Decoded(text, stored, len(value), len(value), _json_html(text))


def _json_html(text: str) -> str:
    return _collapse_managed_fields(highlight(text, JsonLexer(), HtmlFormatter(nowrap=True)))


def _collapse_managed_fields(html: str) -> str:
    """Collapse Kubernetes' `managedFields`, because they can fill the screen. They stay in the
    HTML, so that a selection of the value includes them."""
    for pattern in MANAGED_FIELDS:
        html = pattern.sub(
            r"<details><summary>\g<title><span hidden>\n</span></summary>\g<content></details>",
            html,
        )
    return html


class _JsonNumber(str):
    """A JSON number kept as text, so that formatting doesn't change its digits."""


class _JsonObject(list[tuple[str, object]]):
    """A JSON object with its members in their original order, including duplicates."""


def _join_limited(pieces: Iterator[str]) -> str:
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
    if isinstance(node, _JsonObject):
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
    elif isinstance(node, _JsonNumber):
        yield str(node)
    else:
        yield json.dumps(node, ensure_ascii=False)


def decode_text(value: bytes) -> Decoded:
    return _cut_text(value.decode(errors="backslashreplace"), len(value))


def _cut_text(text: str, size: int) -> Decoded:
    if len(text) <= SHOWN_BYTES_MAX:
        return Decoded(visible(text), text, size, size)
    # The text can be longer than the value. Keep `shown` below `size`, so that `is_cut` is true.
    return Decoded(visible(text[:SHOWN_BYTES_MAX]), text, min(SHOWN_BYTES_MAX, size - 1), size)


def decode_hex(value: bytes) -> Decoded:
    head = value[:HEX_BYTES_MAX]
    dump = "\n".join(_hex_line(at, head[at : at + 16]) for at in range(0, len(head), 16))
    return Decoded(dump, dump, len(head), len(value))


def _hex_line(at: int, row: bytes) -> str:
    left = row[:8].hex(" ")
    right = row[8:].hex(" ")
    printable = "".join(chr(byte) if 32 <= byte < 127 else "·" for byte in row)
    return f"{at:08x}  {left:<23}  {right:<23}  {printable}"


def is_yaml(value: bytes) -> bool:
    return len(value) <= YAML_BYTES_MAX and content_format(value) == "yaml"


def decode_yaml(value: bytes) -> Decoded:
    """Highlight YAML without reformatting it, which would lose comments and order."""
    return _highlighted_yaml(value.decode(), len(value))


def _highlighted_yaml(text: str, size: int) -> Decoded:
    """Highlight YAML text. `size` is the size of the original value."""
    shown = visible(text)
    try:
        html = _collapse_managed_fields("".join(_yaml_html(shown)))
    except yaml.YAMLError:
        html = None
    return Decoded(shown, text, size, size, html)


def _yaml_html(text: str) -> Iterator[str]:
    """Yield HTML in which keys and quoted strings are highlighted. It uses the YAML scanner,
    because Pygments takes a minute for some values."""
    at = 0
    is_key = False
    for token in yaml.scan(text, Loader=YamlReader):
        if isinstance(token, yaml.ScalarToken):
            start = token.start_mark.index
            end = token.end_mark.index
            is_quoted = token.style in ("'", '"')
            if is_key or is_quoted:
                colour = "nt" if is_key else "s2"  # Pygments' classes for tags and strings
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
    """Show a Kubernetes object like `kubectl get -o yaml`. The text values of a Secret are shown
    under `stringData`; its binary values stay in base64. Raises ObjectError if the value can't be
    decoded."""
    text = to_yaml(readable_object(value))
    if len(text) > YAML_BYTES_MAX:
        return _cut_text(text, len(value))
    return _highlighted_yaml(text, len(value))


def decode_gzip(value: bytes) -> Decoded:
    content = from_gzip(value) or b""
    if len(content) <= INFLATED_BYTES_MAX:
        return _decode_content(content)
    with suppress(UnicodeDecodeError):  # drop an incomplete last character of a text
        content = codecs.getincrementaldecoder("utf-8")().decode(content).encode()
    decoded = _decode_content(content)
    shown = min(decoded.shown, INFLATED_BYTES_MAX - 1)  # below `size`, so that `is_cut` is true
    return replace(decoded, shown=shown, size=INFLATED_BYTES_MAX, is_size_known=False)


def is_base64(value: bytes) -> bool:
    """Whether the value is probably base64. Many ordinary words are valid base64 too, so the value
    must end with padding or decode to a known format."""
    content = from_base64(value)
    if not content:
        return False
    is_known = is_text(content) or content.startswith((GZIP_MAGIC, MAGIC))
    return is_known or value.rstrip().endswith(b"=") or message_pack.to_json(content) is not None


def decode_base64(value: bytes) -> Decoded:
    content = from_base64(value) or b""
    return fitting(content)[0].decode(content)


def decode_message_pack(value: bytes) -> Decoded:
    return _decode_content(message_pack.to_json(value) or b"")


def _decode_content(content: bytes) -> Decoded:
    """Format and mask the unpacked content of a gzip or MessagePack value. Nested gzip stays
    compressed, because the nesting may be endless."""
    return next(item for item in fitting(content) if item.name != "gzip").decode(content)


DECODERS = (
    Decoder("kubernetes", "Kubernetes", is_kubernetes, decode_kubernetes),
    Decoder("gzip", "gzip", lambda value: from_gzip(value) is not None, decode_gzip),
    Decoder("json", "JSON", is_json, decode_json),
    Decoder("yaml", "YAML", is_yaml, decode_yaml),
    Decoder("text", "Text", is_text, decode_text),
    Decoder("base64", "Base64", is_base64, decode_base64),
    Decoder(
        "msgpack",
        "MessagePack",
        lambda value: bool(message_pack.to_json(value)),
        decode_message_pack,
    ),
    Decoder("protobuf", "Protobuf guess", is_message, decode_protobuf),
    Decoder("hex", "Hex", lambda value: True, decode_hex),
)


def searched_texts(
    value: bytes, mask: Callable[[bytes], bytes], needles: Sequence[bytes] = ()
) -> Iterator[bytes]:
    """Yield the texts in which a search looks for a match: the stored value, and its displayed form
    without highlighting. `mask` is applied to the value, and to the content of a gzip or
    MessagePack value. `needles` has the `json_needle` of each searched text."""
    value = mask(try_decompress(value))
    if is_text(value):
        yield value
        with suppress(RecursionError):
            text = json_text(value) if is_json(value) else visible(value.decode())
            if text.encode() != value:
                yield text.encode()
        return
    if value.startswith(MAGIC):
        with suppress(ObjectError):
            decoded = decode_object(value)
            if _yaml_may_match(decoded, needles):
                yield to_yaml(decoded).encode()
    elif content := from_gzip(value) or message_pack.to_json(value):
        if not content.startswith(GZIP_MAGIC):
            yield from searched_texts(content, mask, needles)
        if mask(content) != content:
            return  # the stored bytes may have the secret in plain text
    elif is_message(value):
        yield visible(message_text(value)).encode()
    yield value


def is_searched_in_part(value: bytes) -> bool:
    """Whether the value is gzip whose content `searched_texts` doesn't yield completely."""
    content = from_gzip(value)
    if content is None:
        return value.startswith(GZIP_MAGIC)
    return len(content) > INFLATED_BYTES_MAX or content.startswith(GZIP_MAGIC)


def json_needle(text: str) -> bytes:
    """Return bytes that are in an object's case-folded JSON, without `SYNTAX`, if its YAML contains
    `text`. This isn't a regular expression, because one that is built from a user's text could
    backtrack for hours."""
    return _without_syntax(INDENTATION_DIGIT.sub(" ", text.casefold()))


def _without_syntax(text: str) -> bytes:
    return text.encode(errors="ignore").translate(None, SYNTAX)


def _yaml_may_match(decoded: object, needles: Sequence[bytes]) -> bool:
    """Whether the YAML of a Kubernetes object may contain the texts of all `needles`. This looks
    at its JSON, because writing YAML takes over ten times as long as decoding the object."""
    try:
        text = json.dumps(decoded, ensure_ascii=False, sort_keys=True).casefold()
    except RecursionError:
        return True
    content = _without_syntax(text)
    return all(needle in content for needle in needles) or bool(DIFFERS_IN_YAML.search(text))


def fitting(value: bytes) -> list[Decoder]:
    """The decoders that can show the value, the best one first. Hex always can. A value with
    masked secrets has only one decoder, which shows the masked text."""
    shown = masked(value)
    if shown != value:
        best = next(
            decoder for decoder in DECODERS if decoder.name != "gzip" and decoder.fits(shown)
        )
        return [replace(best, decode=lambda _: replace(best.decode(shown), is_masked=True))]
    plain = try_decompress(value)
    return [_applied_to(plain, decoder) for decoder in DECODERS if decoder.fits(plain)]


def _applied_to(plain: bytes, decoder: Decoder) -> Decoder:
    """Make a decoder show the `plain` form of a value. Hex still shows the stored bytes."""
    if decoder.name == "hex":
        return decoder
    return replace(decoder, decode=lambda _: decoder.decode(plain))
