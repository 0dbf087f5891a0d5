"""Masks values that look like secrets, by the name of their key or by their content.

The helpers that render values (summaries, decoders, diffs, commands) call `masked`, so a page is
masked by default. A request lifts the mask only after writing an audit row (`audit_log.reveal`).
Masking prevents accidental exposure; permissions decide who may read a key.
"""

from __future__ import annotations

import base64
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial

from kvserver.kubernetes.errors import ObjectError
from kvserver.kubernetes.objects import MAGIC, decode
from kvserver.kubernetes.yaml_text import to_yaml

MASK = "••••••••".encode()
CHANGED = MASK + b" (changed)"

_NAME = (
    rb"(?:pass(?:words?|wd|phrase)|[\"_.-]pass|pwd|secrets?|token|credentials?|authorization"
    rb"|(?:api|private|access|secret|signing|encryption|master)[_-]?key|key-data)"
)
_HINTS = re.compile(rb"pass|pwd|secret|token|credential|authorization|key|id_")
"""Parts of all names of secrets, in lower case. Searching for them first is much faster."""
_SECRET_KEY = re.compile(
    rb"(?:%s(?:\.\w{1,5})?|\.key|id_rsa|id_ed25519)\Z"
    rb"|(?:\A|[/:])(?:secrets?|credentials|passwords|tokens)[/:]" % _NAME,
    re.IGNORECASE,
)
_SECRET_MANIFEST = re.compile(rb"""kind["']?: ?["']?Secret["']?(?![^,}\s])""")

# Each pattern has the groups `label` and `secret`. They take linear time, and most of them also
# match a value that is cut off.
_PRIVATE_KEY = re.compile(
    rb"(?P<label>-----BEGIN [A-Z ]{0,20}PRIVATE KEY(?: BLOCK)?-----\n?)"
    rb"""(?P<secret>(?:(?!\n?-----)[^"'])++)"""
)
_FIELD = re.compile(
    rb"""(?P<label>%s(?:\\?["'])?                 # password
            (?:,?\s{0,40}+"?value"?)?             # name: PASSWORD, value: ...
            [ \t]{0,40}+(?:(?<="):\s{1,40}+(?=")|[:=]|>(?=[^<\s]))[ \t]{0,40}+)
        (?!(?:true|false|null)\b(?![^\s,}])|""|''|\{)
        (?P<secret>
            "(?:[^"\\]|\\.)*+"? | \\"(?:(?!\\").)*+(?:\\")? | '[^']*+'?
          | \[(?:"(?:[^"\\]|\\.)*+"|[^]"])*+\]?
          | [|>][-+]?\r?\n(?P<indent>[ ]++).*+(?:\n(?P=indent).*+)*+   # a YAML block
          | (?<=:)(?:\r?\n[ ]*+-[ ](?![\w.-]++:\s).*+)+                  # a YAML list of scalars
          | (?<=[":][:\ ])[\d.]++(?=[,}])                              # a JSON number
          | (?<=>)[^<]++
          | (?:[^\r\n"]|"(?![,}\]]|\r?$))++
        )"""
    % _NAME,
    re.IGNORECASE | re.VERBOSE | re.MULTILINE,
)
_URL_PASSWORD = re.compile(rb"""(?P<label>://[^\s:/@"]{0,200}+:)(?P<secret>[^\s/"]{1,300})(?=@)""")
_TOKEN = re.compile(
    rb"(?P<label>)(?P<secret>(?:eyJhbGci|gh[pousr]_|github_pat_|glpat-|xox[abps]-|[sr]k_live_"
    rb"|hvs\.|AKIA|Bearer )[\w.+/=-]{16,}+)"
)
_MESSAGEPACK_FIELD = re.compile(rb"%s[\xa1-\xbf\xc4\xc5\xd9\xda]" % _NAME, re.IGNORECASE)
_BASE64 = re.compile(rb"[\w+/\r\n-]{8,}+={0,2}\s*")
UNPACKED_BYTES_MAX = 4 * 1024 * 1024
ENCODINGS_MAX = 3
"""The number of nested encodings that are searched, such as gzip inside base64."""


class SecretValue(bytes):
    """The value of a key whose name suggests a secret. It is masked as a whole."""

    __slots__ = ()


def labelled(key: bytes, value: bytes) -> bytes:
    """Return the value, as a `SecretValue` if the name of its key suggests a secret."""
    is_secret = value and _HINTS.search(key.lower()) and _SECRET_KEY.search(key)
    return SecretValue(value) if is_secret else value


@dataclass(slots=True)
class Masking:
    """Whether one request may show secrets, and whether it has masked any."""

    is_revealed: bool = False
    has_masked: bool = False


_current: ContextVar[Masking] = ContextVar("masking")


def current() -> Masking:
    """The state of this request. Outside a request, secrets are always masked."""
    return _current.get(None) or Masking()


@contextmanager
def request_scope() -> Iterator[None]:
    token = _current.set(Masking())
    try:
        yield
    finally:
        _current.reset(token)


def has_secrets(value: bytes) -> bool:
    return _replace_secrets(value, lambda label, secret: MASK) != value


def masked(value: bytes) -> bytes:
    """Return the bytes to display for a value. They equal the value if nothing is masked."""
    return _masked(value, lambda label, secret: MASK)


def masked_start(value: bytes, size_bytes: int) -> bytes:
    """Like `masked`, but only for the first bytes of a value, which is faster."""
    return masked(value if _is_all_secret(value) else value[:size_bytes])


def masked_pair(before: bytes, after: bytes) -> tuple[bytes, bytes]:
    """Mask two versions of a value so that their diff still shows which secrets have changed."""
    if isinstance(before, SecretValue) or isinstance(after, SecretValue):
        before, after = SecretValue(before), SecretValue(after)
    earlier: dict[bytes, list[bytes]] = {}
    later: dict[bytes, list[bytes]] = {}

    def remember(secrets: dict[bytes, list[bytes]], label: bytes, secret: bytes) -> bytes:
        secrets.setdefault(label, []).append(secret)
        return MASK

    old = _masked(before, partial(remember, earlier))
    new = _masked(after, partial(remember, later))
    if later:
        masks = {label: iter(_masks(earlier.get(label, []), later[label])) for label in later}
        new = _masked(after, lambda label, secret: next(masks.get(label, iter(())), MASK))
    if old == new and before != after:  # secrets have changed places
        new = new.replace(MASK, CHANGED)
    return old, new


def _masks(earlier: list[bytes], later: list[bytes]) -> list[bytes]:
    """Return the masks for the later secrets of one label. They are compared by position, unless
    some were added or removed."""
    if len(earlier) == len(later):
        return [MASK if old == new else CHANGED for old, new in zip(earlier, later, strict=True)]
    known = set(earlier)
    return [CHANGED if known and secret not in known else MASK for secret in later]


Replacement = Callable[[bytes, bytes], bytes]
"""Returns the text to display, given a secret's label and the secret."""


def _masked(value: bytes, replacement: Replacement) -> bytes:
    state = current()
    if state.is_revealed:
        return value
    shown = _replace_secrets(value, replacement)
    if shown == value:
        return value
    state.has_masked = True
    return shown


def _replace_secrets(value: bytes, replacement: Replacement) -> bytes:
    if value.startswith(MAGIC) and (text := _kubernetes_text(value, replacement)):
        return text
    if _is_all_secret(value) or _has_encoded_secret(value):
        return replacement(b"", value)
    return _replace_in_text(value, replacement)


def _is_all_secret(value: bytes) -> bool:
    return bool(value and (isinstance(value, SecretValue) or _SECRET_MANIFEST.search(value)))


def _has_encoded_secret(value: bytes) -> bool:
    """Whether a secret appears once gzip, base64 or MessagePack is decoded."""
    for _ in range(ENCODINGS_MAX):
        if value[:1] >= b"\x80" and _MESSAGEPACK_FIELD.search(value):
            return True
        value = _unpacked(value)
        if not value:
            break
        if _is_all_secret(value) or _replace_in_text(value, lambda label, secret: MASK) != value:
            return True
    return False


def _unpacked(value: bytes) -> bytes:
    """The content of gzip or base64 data; empty for other values."""
    with suppress(zlib.error, ValueError):
        if value.startswith(b"\x1f\x8b"):
            return zlib.decompressobj(wbits=31).decompress(value, UNPACKED_BYTES_MAX)
        if _BASE64.fullmatch(value):
            return base64.urlsafe_b64decode(value + b"==")
    return b""


def _replace_in_text(text: bytes, replacement: Replacement) -> bytes:
    def replace(found: re.Match[bytes]) -> bytes:
        label, secret = found["label"], found["secret"]
        if secret.strip(b"\\\"'") in (MASK, CHANGED):
            return found[0]
        if secret.startswith((b"\n", b"\r")) and label.endswith(b":"):  # a YAML list
            label += b" "
        # Quotes keep JSON valid.
        quote = b'\\"' if secret.startswith(b'\\"') else b""
        if secret.startswith(b'"') or label.rstrip().endswith(b'":'):
            quote = quote or b'"'
        return label + quote + replacement(label, secret) + quote

    for pattern in (_PRIVATE_KEY, _FIELD, _URL_PASSWORD, _TOKEN):
        if pattern is not _FIELD or _HINTS.search(text.lower()):
            text = pattern.sub(replace, text)
    return text


def _kubernetes_text(value: bytes, replacement: Replacement) -> bytes | None:
    """Return an object as masked YAML, the value itself if it has no secrets, or None if it can't
    be decoded."""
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
                fields[name] = replacement(name.encode(), str(text).encode()).decode()
    elif isinstance(value, SecretValue):
        return None
    plain = to_yaml(content).encode()
    shown = _replace_in_text(plain, replacement)
    return shown if is_secret or shown != plain else value
