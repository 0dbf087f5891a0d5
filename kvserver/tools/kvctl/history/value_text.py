"""Describes values and their changes for `kvctl history`, `diff`, `undelete` and `import --diff`.

Secrets such as passwords are *masked*, that is replaced by dots, unless the user passes
`--show-secrets`. Control characters are escaped, so a value can't add lines to a report."""

from __future__ import annotations

from contextlib import suppress

from kvserver.admin.history.change_summary import summarize, unpacked_pair
from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.objects import MAGIC, decode
from kvserver.admin.kubernetes_objects.yaml_text import to_yaml
from kvserver.admin.secrets.secret_masks import labelled, masked, masked_pair
from kvserver.admin.values.encodings import from_frame
from kvserver.admin.values.line_diff import hunks
from kvserver.admin.values.size_limit import TooLarge, limited
from kvserver.admin.values.value_diff import Difference
from kvserver.limits import INFLATED_BYTES_MAX
from kvserver.tools.cli.arguments import Switch
from kvserver.tools.cli.printing import human_size, quoted
from kvserver.tools.cli.terminal import one_line

SHOW_SECRETS_OPTION = Switch.option("--show-secrets", help="don't mask passwords and other secrets")
SHOWN_CHARACTERS = 60
DIFFERENCE_CHARACTERS_MAX = 300
"""A longer difference that spans several lines is printed as a unified diff."""
SUMMARY_UNPACKED_BYTES_MAX = 512 * 1024
"""The most that is decompressed for one line of a list. A diff may decompress more."""
DIFF_UNPACKED_BYTES_MAX = 2 * INFLATED_BYTES_MAX


def change_summary(key: bytes, before: bytes, after: bytes, *, show_secrets: bool) -> str:
    """Describe in one line how a key's value changed: the new size and the first difference. If
    `before` is empty, or the new value is short plain text, show the value's beginning instead."""
    try:
        with limited(SUMMARY_UNPACKED_BYTES_MAX):
            old = _labelled(key, before, show_secrets)
            new = _labelled(key, after, show_secrets)
            text = _first_difference(old, new, show_secrets) or _beginning(new, show_secrets)
    except TooLarge:
        text = "too much compressed data to summarize"
    return f"{human_size(len(after))}: {text}"


def _labelled(key: bytes, value: bytes, show_secrets: bool) -> bytes:
    plain = from_frame(value)
    return plain if show_secrets else labelled(key, plain)


def _first_difference(before: bytes, after: bytes, show_secrets: bool) -> str:
    mask = _unmasked if show_secrets else masked_pair
    differences = summarize(before, after, mask).differences if before else ()
    is_plain = not any(difference.path or difference.is_hidden for difference in differences)
    if not differences or (is_plain and len(after) <= SHOWN_CHARACTERS):
        return ""
    text = _change_line(differences[0])
    if len(text) > 2 * SHOWN_CHARACTERS:
        text = text[: 2 * SHOWN_CHARACTERS] + "…"
    return f"{text}, and {len(differences) - 1} more" if len(differences) > 1 else text


def _unmasked(before: bytes, after: bytes) -> tuple[bytes, bytes]:
    return before, after


def _change_line(change: Difference) -> str:
    # Escape lone surrogates, which a JSON string can contain but UTF-8 can't encode.
    return one_line(str(change).encode(errors="backslashreplace"))


def _beginning(value: bytes, show_secrets: bool) -> str:
    """Return the first characters of a value, in quotes."""
    content = value if show_secrets else masked(value)
    # A UTF-8 character has up to 4 bytes. One more character shows that the value is longer.
    start = content[: 4 * (SHOWN_CHARACTERS + 1)].decode(errors="surrogateescape")
    shown = quoted(start[: SHOWN_CHARACTERS + 1])[1:-1]
    if len(shown) > SHOWN_CHARACTERS:
        shown = shown[:SHOWN_CHARACTERS] + "…"
    return f'"{shown}"'


def size_text(value: bytes | None) -> str:
    return "missing" if value is None else human_size(len(value))


def changed_lines(
    key: bytes,
    before: bytes | None,
    after: bytes | None,
    *,
    show_secrets: bool,
    is_raw: bool = False,
) -> list[str] | None:
    """Describe how a value changes. Return None if it is binary.

    `before` is None if the key is created, and `after` is None if it is deleted. In these cases,
    and with `is_raw`, the result is a unified diff. Otherwise it lists the changed fields or
    words, unless that would join many lines into one."""
    try:
        with limited(DIFF_UNPACKED_BYTES_MAX):
            old = before and _labelled(key, before, show_secrets)
            new = after and _labelled(key, after, show_secrets)
            return _changed_lines(old, new, show_secrets, is_raw)
    except TooLarge:
        return ["\\ Too much compressed data to compare"]


def _changed_lines(
    before: bytes | None, after: bytes | None, show_secrets: bool, is_raw: bool
) -> list[str] | None:
    mask = _unmasked if show_secrets else masked_pair
    summary = summarize(before or b"", after or b"", mask)
    described = list(map(_change_line, summary.differences))
    if summary.is_formatting:
        described = ["\\ Only the formatting changed"]
    old_value, new_value = unpacked_pair(before or b"", after or b"")
    old_lines = old_value.splitlines()
    new_lines = new_value.splitlines()
    # A difference within one line has its old and new text, and the name of its field.
    one_line_max = 3 * max(map(len, old_lines + new_lines), default=0)
    if any(len(text) > max(DIFFERENCE_CHARACTERS_MAX, one_line_max) for text in described):
        described = []
    if described and not is_raw and old_lines != new_lines:
        return described
    old_value, new_value = map(_readable, mask(old_value, new_value))
    try:
        old = [line.decode() for line in old_value.splitlines()]
        new = [line.decode() for line in new_value.splitlines()]
    except UnicodeDecodeError:
        return None
    if before is not None and after is not None and old == new and old_value != new_value:
        return ["\\ Only the line endings differ"]
    if described and not is_raw:
        return described
    lines = []
    for hunk in hunks(old, new):
        lines += [hunk.header, *(sign + one_line(line) for sign, line in hunk.lines)]
    if any(change.is_hidden for change in summary.differences):
        lines.append("\\ Hidden text changed; a mask can also cover the text after a secret")
    return lines


def _readable(value: bytes) -> bytes:
    """Return a Kubernetes object as YAML, and any other value unchanged."""
    if value.startswith(MAGIC):
        with suppress(ObjectError):
            return to_yaml(decode(value)).encode()
    return value
