"""Finds and masks values that look like secrets, by the name of their key or by their content.

To mask a secret is to replace it with dots, as in `password: ••••••••`. What is masked depends on
the value:

- If the key's name suggests a secret (secret_names.py), such as /db/password, the whole value is
  masked.
- JSON and YAML are parsed, and fields with such names are masked (secret_fields.py).
- All other text is searched (secret_text.py). This includes the remaining strings and the comments
  in JSON and YAML.
- If gzip, base64, UTF-16 or MessagePack contains a secret, all of it is masked. Base64 is also
  found inside a text.
- Other binary data, such as a damaged Kubernetes object, is masked whole if it names a secret.

Masking prevents accidental exposure in the console and in kvctl's summaries. It doesn't find every
secret, and doesn't replace permissions."""

from __future__ import annotations

import json
import re
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable, Iterable, Iterator
from functools import cache

from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.objects import MAGIC, decode
from kvserver.admin.kubernetes_objects.yaml_text import to_yaml
from kvserver.admin.secrets import base64_words, secret_names, secret_text
from kvserver.admin.secrets.secret_fields import Document, Scalar, read_document
from kvserver.admin.secrets.secret_text import Span
from kvserver.admin.values.encodings import GZIP_MAGIC, from_frame, from_gzip, read_gzip
from kvserver.admin.values.value_check import is_text

MASK = "••••••••".encode()
_MASKED = re.compile(rb"%b(?:#\d+)?" % MASK)
_MESSAGEPACK_FIELD = re.compile(
    rb"%b(?<!pw)[\xa1-\xbf\xc4\xc5\xd9\xda\x81-\x9f]" % secret_names.WORD, re.IGNORECASE
)
"""The name of a secret, followed by a byte that starts a MessagePack string or collection. Other
binary data would have `pw` by chance."""
_BINARY = re.compile(rb"[\0-\x08\x0e-\x1a]")
_COMMENTS = re.compile(rb"#.*(?:\n[ \t]*+#.*)*")
_ESCAPE = re.compile(rb"\\(?:u00[4-7]|u002[bB]|x[4-7]|U0000|\r?\n)")
"""Matches an escape that may hide a name, an address or base64 from a search of the text."""
_LITERAL = re.compile(r"[-+.\d]+")
_BASE64_VALUE = re.compile(rb"[\w+/\r\n-]{8,}+={0,2}\s*")
_PACKED_STARTS = (GZIP_MAGIC, BOM_UTF16_LE, BOM_UTF16_BE)
_CERTIFICATE_START = bytes.fromhex("3082")
_DOUBTFUL = re.compile(
    rb"""(?P<name>%b | value | (?<![a-z])(?:string)?data)
      | -----BEGIN | (?-i:%b) | (?<![^\s\[{,])&   # an anchor
      | (?<![^\s"])[^\s"@\\]*+(?:[@\\]|\Z)   # an address, an escape or an incomplete word"""
    % (secret_names.WORD, b"|".join(re.escape(word.strip()) for word in secret_text.TOKEN_STARTS)),
    re.IGNORECASE | re.VERBOSE,
)
"""Matches a name that a secret may follow, or a word that may contain a secret."""
LOOKAHEAD_BYTES = 350
UNPACKED_BYTES_MAX = 4 * 1024 * 1024
INNER_GZIP_RATIO_MAX = 100
"""A text can contain any number of gzip streams. One that grows more than this is masked unread."""
DEPTH_MAX = 6
"""How many layers are decoded or parsed, such as YAML in a JSON string in gzip in base64. Base64
inside a text counts twice."""


class SecretValue(bytes):
    """The value of a key whose name suggests a secret. It is masked as a whole."""

    __slots__ = ()


def labelled(key: bytes, value: bytes) -> bytes:
    """Return the value, as a `SecretValue` if the name of its key suggests a secret."""
    word = secret_names.word_of_key(key)
    is_secret = word and value and secret_names.is_secret(word, value.strip() or value)
    return SecretValue(value) if is_secret else value


def has_secrets(value: bytes) -> bool:
    return masked(value) != value


def masked(value: bytes) -> bytes:
    """Return the value with `MASK` for each secret. A Kubernetes object with secrets becomes
    YAML."""
    return _replace_secrets(value, lambda secret: MASK)


def masked_pair(before: bytes, after: bytes) -> tuple[bytes, bytes]:
    """Mask two versions of a value for a comparison.

    The masks are numbered, as in `••••••••#2`, and only equal secrets get equal numbers. So a
    comparison shows that a secret has changed, without showing the secret."""
    if not before or not after:
        return masked(before), masked(after)
    if isinstance(before, SecretValue) or isinstance(after, SecretValue):
        before = SecretValue(before)
        after = SecretValue(after)
    numbers: dict[bytes, int] = {}

    def numbered_mask(secret: bytes) -> bytes:
        return b"%b#%d" % (MASK, numbers.setdefault(secret, len(numbers) + 1))

    return _replace_secrets(before, numbered_mask), _replace_secrets(after, numbered_mask)


Replacement = Callable[[bytes], bytes]
"""Returns the text to display in place of a secret."""


def _replace_secrets(value: bytes, replacement: Replacement) -> bytes:
    plain = from_frame(value)
    if plain is not value:
        shown = _replace_secrets(plain, replacement)
        return value if shown == plain else shown
    text = _kubernetes_text(value, replacement) if value.startswith(MAGIC) else None
    if text:
        return text
    if (value and isinstance(value, SecretValue)) or _has_encoded_secret(value, 0):
        return replacement(value)
    if from_gzip(value) is not None:
        return value  # the patterns would match compressed bytes by chance
    return _replace_in_document(value, replacement, 0)


def harmless_length(value: bytes, size_bytes: int) -> int:
    """Return how many of a value's first `size_bytes` can't be part of a secret, whatever follows.

    This is much quicker than `masked`, because it looks only at the value's beginning."""
    start = value[: size_bytes + LOOKAHEAD_BYTES]
    is_encoded = _BASE64_VALUE.fullmatch(start) or _BINARY.search(start) or start[:1] >= b"\x80"
    if is_encoded or isinstance(value, SecretValue):
        return 0
    length = min(len(start), size_bytes)
    if doubtful := _DOUBTFUL.search(start):
        length = min(length, doubtful.end() if doubtful["name"] else doubtful.start())
    for word in base64_words.find_words(start):
        if word.start() >= length:
            break
        if len(word[0]) >= base64_words.LINE_BYTES_MIN or _is_secret_base64(word[0], 0):
            return word.start()
    return length


def _has_encoded_secret(value: bytes, depth: int) -> bool:
    """Whether the value is gzip, base64, UTF-16 or MessagePack, and contains a secret."""
    if value[:1] >= b"\x80" and _MESSAGEPACK_FIELD.search(value) and not is_text(value):
        return True
    if value.startswith(GZIP_MAGIC):
        bytes_max = min(UNPACKED_BYTES_MAX, INNER_GZIP_RATIO_MAX * len(value))
        is_inner = depth > 1
        content, _ = read_gzip(value, bytes_max if is_inner else UNPACKED_BYTES_MAX)
        return (is_inner and len(content) == bytes_max) or _has_secret(content, depth + 1)
    if value.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        return _has_secret(value.decode("utf-16", errors="replace").encode(), depth + 1)
    if _BASE64_VALUE.fullmatch(value):
        return _has_secret(base64_words.decode_word(value), depth + 1)
    return False


def _has_secret(content: bytes, depth: int) -> bool:
    """Whether decoded content has a secret."""
    if not content or depth > DEPTH_MAX:
        return False
    if content.startswith(_PACKED_STARTS):
        return _has_encoded_secret(content, depth)
    if is_text(content):
        shown = _replace_in_document(content, lambda secret: MASK, depth)
        return shown != content or _has_encoded_secret(content, depth)
    # Most patterns would match random bytes by chance. A certificate only has public names.
    if content.startswith(_CERTIFICATE_START):
        return False
    if secret_names.has_hint(content) and (
        secret_names.IN_BINARY.search(content) or _has_encoded_secret(content, depth)
    ):
        return True
    return b"://" in content and bool(secret_text.URL_PASSWORD.search(content))


def _is_secret_base64(word: bytes, depth: int) -> bool:
    return _has_secret(base64_words.decode_word(word), depth + 2)


def _may_have_secret(text: bytes, depth: int) -> bool:
    """A quick first test. Other text can skip the parsers and patterns."""
    if secret_text.has_hint(text):
        return True
    if b"\\" in text:
        if _ESCAPE.search(text):
            return True
        text = text.replace(b"\\n", b"\n").replace(b"\\r", b"").replace(b"\\/", b"/")
    return bool(_secret_base64_words(text, depth))


def _secret_base64_words(text: bytes, depth: int) -> list[Span]:
    spans = []
    verdicts: dict[bytes, bool] = {}
    for word in base64_words.find_words(text):
        if word[0] not in verdicts:
            verdicts[word[0]] = _is_secret_base64(word[0], depth)
        if verdicts[word[0]]:
            spans.append(word.span())
    return spans


def _replace_in_document(data: bytes, replacement: Replacement, depth: int) -> bytes:
    """Mask a JSON or YAML document, and keep its formatting. Other data is masked as text."""
    if not _may_have_secret(data, depth):
        return data
    may_have_fields = b": " in data or b"\n" in data or b"{" in data or b"[" in data
    if may_have_fields and depth <= DEPTH_MAX:
        text = data.decode(errors="replace")
        if text.encode() == data and (document := read_document(text)):
            data = b"".join(_masked_parts(text, document, replacement, depth))
            if not document.is_doubtful:
                return data
    return _replace_in_text(data, replacement, depth)


def _masked_parts(
    text: str, document: Document, replacement: Replacement, depth: int
) -> Iterator[bytes]:
    @cache
    def may_have_secret(value: str) -> bool:
        return _may_have_secret(value.encode(errors="replace"), depth)

    def between_scalars(start: int, end: int) -> bytes:
        part = text[start:end].encode()
        if document.is_json:
            return part
        return _COMMENTS.sub(lambda match: _replace_in_text(match[0], replacement, depth), part)

    position = 0
    for scalar in document.scalars:
        is_secret = scalar.start in document.secrets and bool(scalar.value)
        # A `#` in a YAML scalar must not be taken for a comment.
        has_hash = not document.is_json and "#" in scalar.value
        if not (is_secret or has_hash or may_have_secret(scalar.value)):
            continue
        written = text[scalar.start : scalar.end].rstrip()
        yield between_scalars(position, scalar.start)
        position = scalar.start + len(written)
        if not is_secret:
            yield _replace_in_scalar(scalar, written.encode(), replacement, depth + 1)
        elif _MASKED.fullmatch(scalar.value.encode(errors="replace")):
            yield written.encode()
        else:
            is_number = not scalar.style and _LITERAL.fullmatch(scalar.value)
            content = scalar.value if is_number else json.dumps(scalar.value)
            mask = replacement(f"{scalar.tag}{content}".encode())
            yield b'"%b"' % mask if document.is_json else mask
    yield between_scalars(position, len(text))


def _replace_in_scalar(
    scalar: Scalar, written: bytes, replacement: Replacement, depth: int
) -> bytes:
    """Mask the secrets inside a string, such as the password in a URL or in another document."""
    if not scalar.style:
        return _replace_in_text(written, replacement, depth - 1)
    if scalar.style in ("|", ">"):  # a YAML block has no escapes, and keeps its lines
        header, line_end, lines = written.partition(b"\n")
        header = _replace_in_text(header, replacement, depth)
        return header + line_end + _replace_in_document(lines, replacement, depth)
    content = scalar.value.encode(errors="backslashreplace")
    shown = _replace_in_document(content, replacement, depth)
    if shown == content:
        return written
    return json.dumps(shown.decode(errors="replace"), ensure_ascii=False).encode()


def _replace_in_text(text: bytes, replacement: Replacement, depth: int) -> bytes:
    spans = _secret_base64_words(text, depth)
    if secret_text.has_hint(text):
        if _BINARY.search(text) and secret_names.IN_BINARY.search(text):
            return replacement(text)
        spans += secret_text.find_secrets(text)
    parts = []
    position = 0
    for start, end in _joined(spans):
        secret = text[start:end].strip()
        if not secret or _MASKED.fullmatch(secret):
            continue
        start = text.index(secret, start)
        parts += [text[position:start], replacement(secret)]
        position = start + len(secret)
    return b"".join([*parts, text[position:]])


def _joined(spans: Iterable[Span]) -> list[Span]:
    """Sort spans, and join those that overlap."""
    joined: list[Span] = []
    for start, end in sorted(spans):
        if joined and start < joined[-1][1]:
            joined[-1] = joined[-1][0], max(end, joined[-1][1])
        else:
            joined.append((start, end))
    return joined


def _kubernetes_text(value: bytes, replacement: Replacement) -> bytes | None:
    """Return a Kubernetes object as masked YAML, or `value` itself if it has no secrets.

    Return None if it can't be decoded, or must be masked as a whole because of its key's name."""
    try:
        content = decode(value)
    except ObjectError:
        return None
    is_secret = content.get("kind") == "Secret"
    if is_secret:
        # kubectl copies the values into an annotation.
        annotations = (content.get("metadata") or {}).get("annotations")
        for fields in filter(None, (content.get("data"), content.get("stringData"), annotations)):
            for name, text in fields.items():
                fields[name] = replacement(str(text).encode()).decode()
    elif isinstance(value, SecretValue):
        return None
    plain = to_yaml(content).encode()
    shown = _replace_in_document(plain, replacement, 0)
    return shown if is_secret or shown != plain else value
