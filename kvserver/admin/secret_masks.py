"""Finds and masks values that look like secrets, by the name of their key or by their content.

This prevents accidental exposure in the console and in `kvctl diff`. Permissions decide who may
read a key."""

from __future__ import annotations

import base64
import re
import zlib
from collections.abc import Callable
from contextlib import suppress

from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.objects import MAGIC, decode
from kvserver.admin.kubernetes_objects.yaml_text import to_yaml
from kvserver.admin.value_check import is_json

MASK = "••••••••".encode()
_MASKED = re.compile(rb"%b(?:#\d+)?" % MASK)

_NAME = (
    rb"(?:pass(?:words?|wd|phrase)|[\"_.-]pass|(?-i:Pass)|pwd|secrets?|token|credentials?"
    rb"|authorization|(?:api|private|access|secret|signing|encryption|master)[_-]?key|key-data)"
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
          | (?<=:)(?:(?:\r?\n[ ]*+(?:\#.*+)?){1,20}                    # a YAML list of scalars
                     -[ ](?![\w.-]++:\s).*+)+
          | (?<=[":][:\ ])[\d.]++(?=[,}])                              # a JSON number
          | (?<=>)[^<]++
          | (?:[^\r\n"]|"(?![,}\]]|\r?$))++
        )"""
    % _NAME,
    re.IGNORECASE | re.VERBOSE | re.MULTILINE,
)
# A mapping such as `passwords`, whose names are those of users or services.
_PLURAL = rb"(?:passwords|secrets|tokens|api[_-]?keys)"
_JSON_MAPPING = re.compile(
    rb"""(?P<label>%s":\s{0,40}+)(?P<secret>\{(?:"(?:[^"\\]|\\.)*+"?+|[^{}"]++)+(?:\}|\Z))"""
    % _PLURAL,
    re.IGNORECASE,
)
_YAML_MAPPING = re.compile(
    rb"^(?P<label>(?P<indent> *+)[\w-]{0,40}%s:)(?!\s*+-)" % _PLURAL
    + rb"(?P<secret>(?:[\r\n]++(?P=indent) .*+)+)",
    re.IGNORECASE | re.MULTILINE,
)
_URL_PASSWORD = re.compile(rb"""(?P<label>://[^\s:/@"]{0,200}+:)(?P<secret>[^\s/"]{1,300})(?=@)""")
_TOKEN = re.compile(
    rb"(?P<label>)(?P<secret>(?:eyJhbGci|gh[pousr]_|github_pat_|glpat-|xox[abps]-|[sr]k_live_"
    rb"|hvs\.|AKIA|Bearer )[\w.+/=-]{16,}+)"
)
_MESSAGEPACK_FIELD = re.compile(rb"%s[\xa1-\xbf\xc4\xc5\xd9\xda]" % _NAME, re.IGNORECASE)
_JSON_TOKEN = re.compile(rb'"(?:[^"\\]|\\.)*+"|\S')
_QUOTED = re.compile(rb"""(["'])(?P<text>[^"'\\$#]*+)\1""")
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


def has_secrets(value: bytes) -> bool:
    return masked(value) != value


def masked(value: bytes) -> bytes:
    """Return the value with `MASK` for each secret. A Kubernetes object with secrets becomes
    YAML."""
    return _replace_secrets(value, lambda secret: MASK)


def masked_pair(before: bytes, after: bytes) -> tuple[bytes, bytes]:
    """Mask two versions of a value for a comparison.

    The masks are numbered, as in `••••••••#2`, and only equal secrets get equal numbers. So the
    results differ wherever the values do, whatever else has changed."""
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
    if value.startswith(MAGIC) and (text := _kubernetes_text(value, replacement)):
        return text
    if is_all_secret(value) or _has_encoded_secret(value):
        return replacement(value)
    return _replace_in_text(value, replacement)


def is_all_secret(value: bytes) -> bool:
    """Whether the value is masked as a whole."""
    return bool(value and (isinstance(value, SecretValue) or _SECRET_MANIFEST.search(value)))


def _has_encoded_secret(value: bytes) -> bool:
    """Whether a secret appears once gzip, base64 or MessagePack is decoded."""
    for _ in range(ENCODINGS_MAX):
        if value[:1] >= b"\x80" and _MESSAGEPACK_FIELD.search(value):
            return True
        value = _unpacked(value)
        if not value:
            break
        if is_all_secret(value) or _replace_in_text(value, lambda secret: MASK) != value:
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
        if _MASKED.fullmatch(secret.strip(b"\\\"'")):
            return found[0]
        if secret.startswith((b"\n", b"\r")) and label.endswith(b":"):  # YAML, nested
            label += b" "
        # Quotes keep JSON valid.
        quote = b'\\"' if secret.startswith(b'\\"') else b""
        if secret.startswith(b'"') or label.rstrip().endswith(b'":'):
            quote = quote or b'"'
        return label + quote + replacement(_content(secret)) + quote

    patterns = [_PRIVATE_KEY]
    if _HINTS.search(text.lower()):
        patterns += [_JSON_MAPPING, _YAML_MAPPING, _FIELD]
    for pattern in [*patterns, _URL_PASSWORD, _TOKEN]:
        text = pattern.sub(replace, text)
    return text


def _content(secret: bytes) -> bytes:
    """Return a field's secret without the quotes and spaces that don't change its meaning."""
    if secret.startswith((b"[", b"{")) and is_json(secret):
        return b"".join(_JSON_TOKEN.findall(secret))
    quoted = _QUOTED.fullmatch(secret)
    if quoted and not is_json(quoted["text"]):  # "1" isn't 1
        return quoted["text"]
    return secret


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
                fields[name] = replacement(str(text).encode()).decode()
    elif isinstance(value, SecretValue):
        return None
    plain = to_yaml(content).encode()
    shown = _replace_in_text(plain, replacement)
    return shown if is_secret or shown != plain else value
