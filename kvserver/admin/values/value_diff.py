"""Says what changed in a value: which fields of JSON or YAML, or which words of other text.

Scalars are compared as text, so that numbers keep their digits and `1` differs from `true`. Lists
and words are aligned by line_diff.py, which limits the work for any input."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import zip_longest
from typing import TypeAlias

from kvserver.admin.values.line_diff import Edit, changes
from kvserver.admin.values.value_check import check
from kvserver.admin.values.value_fields import ANCHOR, Field, parse_fields

WHOLE_CHARACTERS_MAX = 60
"""Of a longer string in a field, only the changed words are reported."""
CONTEXT_CHARACTERS = 24
JOINED_WORDS_MAX = 2
"""Changes with at most so many words or spaces between them are reported as one."""
PATH_CHARACTERS_MAX = 300
BOOKKEEPING = (
    "metadata.managedFields",
    'metadata.annotations["kubectl.kubernetes.io/last-applied-configuration"]',
)
"""Fields in which Kubernetes repeats other changes. They are listed only if there are no others."""

WORD = re.compile(r"•+#\d+|[\w.-]+|\s+|.")
"""A numbered mask (secret_masks.py) is one word."""
PLAIN_NAME = re.compile(r"[\w-]+")
COMMENT = re.compile(r"(?<!•)#.*")


class _Literal(str):
    """A scalar that isn't a string, as it was written."""


Tree: TypeAlias = "dict[str, Tree] | list[Tree] | str"


@dataclass(frozen=True, slots=True)
class Difference:
    """One changed place. `path` names a field, such as `spec.replicas`, and is empty in plain text.
    `old` is empty for an addition, and `new` for a removal. If only some words have changed, `lead`
    and `trail` are the text around them."""

    path: str
    old: str
    new: str
    lead: str = ""
    trail: str = ""

    def __str__(self) -> str:
        if self.old and self.new:
            change = f"{self.old} → {self.new}"
        else:
            change = f"added {self.new}" if self.new else f"removed {self.old}"
        if self.lead or self.trail:
            change = f"{self.lead}[{change}]{self.trail}"
        return f"{self.path}: {change}" if self.path else change


def differences(before: str, after: str) -> list[Difference]:
    """Compare two texts. The result is empty if they are equal, or are JSON or YAML documents that
    differ only in their formatting or in the order of their fields."""
    try:
        found = list(_changed_fields("", _tree(parse_fields(before)), _tree(parse_fields(after))))
    except (ValueError, RecursionError):
        return list(_changed_words("", before, after))
    if not found and (_is_json(before) != _is_json(after) or _remarks(before) != _remarks(after)):
        return list(_changed_words("", before, after))
    found.sort(key=lambda difference: difference.path.startswith("metadata."))
    return [one for one in found if not one.path.startswith(BOOKKEEPING)] or found


def _is_json(text: str) -> bool:
    return check("json", text) is None


def _remarks(text: str) -> list[str]:
    """Return what YAML has besides its fields: the comments, and the lines with anchors."""
    if _is_json(text):
        return []
    anchored = [line for line in text.splitlines() if ANCHOR.search(line)]
    return [remark.strip() for remark in COMMENT.findall(text) + anchored]


def _tree(field: Field) -> Tree:
    if isinstance(field, dict):
        return {name.value: _tree(item) for name, item in field.items()}
    if isinstance(field, list):
        return [_tree(item) for item in field]
    return field.value if field.is_string else _Literal(field.value)


def _text(tree: Tree | None) -> str:
    """A tree on one line, like JSON; empty for a missing field."""
    if tree is None:
        return ""
    if isinstance(tree, dict):
        return "{" + ", ".join(f"{_text(name)}: {_text(tree[name])}" for name in tree) + "}"
    if isinstance(tree, list):
        return "[" + ", ".join(map(_text, tree)) + "]"
    return tree if isinstance(tree, _Literal) else json.dumps(tree, ensure_ascii=False)


def _changed_fields(path: str, old: Tree | None, new: Tree | None) -> Iterator[Difference]:
    if len(path) > PATH_CHARACTERS_MAX:
        raise ValueError("the fields are nested too deeply")
    if isinstance(old, dict) and isinstance(new, dict):
        for name in old | new:
            step = f".{name}" if PLAIN_NAME.fullmatch(name) else f"[{_text(name)}]"
            inner = (path + step).removeprefix(".")
            yield from _changed_fields(inner, old.get(name), new.get(name))
    elif isinstance(old, list) and isinstance(new, list):
        yield from _changed_items(path, old, new)
    elif type(old) is str and type(new) is str and len(old) > WHOLE_CHARACTERS_MAX:
        yield from _changed_words(path, old, new)
    elif _text(old) != _text(new):
        yield Difference(path, _text(old), _text(new))


def _changed_items(path: str, old: list[Tree], new: list[Tree]) -> Iterator[Difference]:
    """Align two lists first, so that an insertion doesn't change all later items."""
    pairs: list[tuple[int | None, int | None]] = []
    old_at = new_at = 0
    for edit in changes(list(map(_identity, old)), list(map(_identity, new))):
        pairs += zip(range(old_at, edit.old_from), range(new_at, edit.new_from), strict=True)
        pairs += zip_longest(range(edit.old_from, edit.old_to), range(edit.new_from, edit.new_to))
        old_at, new_at = edit.old_to, edit.new_to
    pairs += zip(range(old_at, len(old)), range(new_at, len(new)), strict=True)
    for old_index, new_index in pairs:
        before = None if old_index is None else old[old_index]
        after = None if new_index is None else new[new_index]
        if _text(before) != _text(after):
            index = old_index if new_index is None else new_index
            yield from _changed_fields(f"{path}[{index}]", before, after)


def _identity(item: Tree) -> str:
    """Return the text by which an item is aligned: its name, as in Kubernetes, or all of it."""
    return _text(item.get("name", item) if isinstance(item, dict) else item)


def _changed_words(path: str, before: str, after: str) -> Iterator[Difference]:
    if before == after:
        return
    old, new = WORD.findall(before), WORD.findall(after)
    edits: list[Edit] = []
    for edit in changes(old, new):
        if edits and edit.old_from - edits[-1].old_to <= JOINED_WORDS_MAX:
            edits[-1] = edits[-1]._replace(old_to=edit.old_to, new_to=edit.new_to)
        else:
            edits.append(edit)
    for edit in edits:
        removed = "".join(old[edit.old_from : edit.old_to])
        added = "".join(new[edit.new_from : edit.new_to])
        yield Difference(path, removed, added, *_surroundings(new, edit.new_from, edit.new_to))


def _surroundings(words: list[str], start: int, end: int) -> tuple[str, str]:
    """The text before and after `words[start:end]`, within their line."""
    reach = CONTEXT_CHARACTERS + 1
    lead = "".join(words[max(0, start - reach) : start]).rpartition("\n")[2]
    trail = "".join(words[end : end + reach]).partition("\n")[0].removesuffix("\r")
    if len(lead) > CONTEXT_CHARACTERS:
        lead = "…" + lead[-CONTEXT_CHARACTERS:]
    if len(trail) > CONTEXT_CHARACTERS:
        trail = trail[:CONTEXT_CHARACTERS] + "…"
    return lead, trail
