"""Says what changed in a value: which fields of JSON or YAML, or which words of other text.

An example of a result is `spec.replicas: 2 → 3`. Scalars are compared as text, so that numbers keep
their digits and `1` differs from `true`. Lists and words are aligned by line_diff.py, which limits
the work for any input.

The texts may contain "masks" such as `••••••••#2`, which secret_masks.py has put in place of
secrets. A different number means a different secret, which is reported as HIDDEN_CHANGE."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NoReturn

from kvserver.admin.values.line_diff import Edit, changes, equal_ends
from kvserver.admin.values.value_check import BYTE_ORDER_MARK, begins_like_json
from kvserver.admin.values.value_fields import ANCHOR, COMMENT, Tree, parse_fields

WHOLE_CHARACTERS_MAX = 60
"""If a field's string is longer than this, only its changed words are reported."""
CONTEXT_CHARACTERS = 24
JOINED_WORDS_MAX = 2
"""Changes with at most this many words or spaces between them are reported as one."""
LABEL_CHARACTERS_MAX = 100
PATH_CHARACTERS_MAX = 300
BOOKKEEPING = (
    "metadata.managedFields",
    'metadata.annotations["kubectl.kubernetes.io/last-applied-configuration"]',
)
"""Fields in which Kubernetes records changes to other fields. They are reported only if no other
field has changed."""
IDENTIFYING_NAMES = ("name", "id", "key", "host", "address", "url", "type", "port", "containerPort")
"""Fields that usually identify an item of a list, the most reliable first."""
HIDDEN_CHANGE = "hidden text changed"

NUMBERED_MASK = re.compile(r"•#\d+")
WORD = re.compile(r"•+#\d+|[\w.-]+|\s+|.")
"""Splits text into the words that are compared. A numbered mask (secret_masks.py) is one word."""
PLAIN_NAME = re.compile(r"[\w-]+")
PLAIN_LABEL = re.compile(r"(?!\d+\Z)[\w./:@-]+")

MISSING = b""


@dataclass(frozen=True, slots=True)
class Difference:
    """One difference between two values.

    - `path` names the field, such as `spec.replicas`. It is empty in plain text.
    - `old` is empty for an addition, and `new` is empty for a removal.
    - If only some words have changed, `lead` and `trail` are the text before and after those words.
      `position` is the index of the first changed word.
    - `is_hidden` means that masked text has changed; `old` and `new` are then empty. The secret
      itself may be unchanged: in `PASSWORD=x run-backup`, the mask also covers the command."""

    path: str
    old: str
    new: str
    lead: str = ""
    trail: str = ""
    position: int = 0
    is_hidden: bool = False

    def __str__(self) -> str:
        if self.is_hidden:
            change = HIDDEN_CHANGE
        elif self.old and self.new:
            change = f"{self.old} → {self.new}"
        else:
            change = f"added {self.new}" if self.new else f"removed {self.old}"
        if self.lead or self.trail:
            change = f"{self.lead}[{change}]{self.trail}"
        return f"{self.path}: {change}" if self.path else change


def differences(before: str, after: str) -> list[Difference]:
    """Compare two texts. The result is empty if they are equal, or are JSON or YAML documents that
    differ only in their formatting.

    The order of fields counts as formatting, except at the top level of YAML. Plain text can look
    like that, as in `allow: all` and `deny: x`, and its order may matter."""
    try:
        old, old_comments = _parse(before)
        new, new_comments = _parse(after)
        changed = list(_changed_fields("", old, new))
    except (ValueError, RecursionError):
        return list(_changed_words("", before, after))
    if not changed and _remainder(before, old) != _remainder(after, new):
        return list(_changed_words("", before, after))
    changed.sort(key=lambda difference: difference.path.startswith("metadata."))
    essential = [
        difference for difference in changed if not difference.path.startswith(BOOKKEEPING)
    ]
    return [*(essential or changed), *_changed_words("(comments)", old_comments, new_comments)]


def _parse(text: str) -> tuple[Tree, str]:
    """Return the tree and the comments of a document. Raises the errors of `parse_fields`."""
    if not begins_like_json(text):
        return parse_fields(text)
    # Without comments, no positions are needed, so the much faster standard parser suffices.
    return _JSON.decode(text.removeprefix(BYTE_ORDER_MARK)), ""


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON number")


def _without_repeats(pairs: list[tuple[str, Tree]]) -> dict[str, Tree]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("a name is used twice")
    return fields


_JSON = json.JSONDecoder(
    parse_int=str.encode,
    parse_float=str.encode,
    parse_constant=_refuse_constant,
    object_pairs_hook=_without_repeats,
)


def _remainder(text: str, tree: Tree) -> list[str] | None:
    """Return what YAML has besides the values of its fields: the order of the top-level names, the
    comments, and the lines with anchors. Return None for JSON."""
    if begins_like_json(text):
        return None
    names = list(tree) if isinstance(tree, dict) else []
    anchored = [line for line in text.splitlines() if ANCHOR.search(line)]
    return names + [remark.strip() for remark in COMMENT.findall(text) + anchored]


def _text(tree: Tree) -> str:
    """A tree on one line, like JSON; empty for a missing field."""
    if isinstance(tree, dict):
        return "{" + ", ".join(f"{_text(name)}: {_text(tree[name])}" for name in tree) + "}"
    if isinstance(tree, list):
        return "[" + ", ".join(map(_text, tree)) + "]"
    return tree.decode() if isinstance(tree, bytes) else json.dumps(tree, ensure_ascii=False)


def _changed_fields(path: str, old: Tree, new: Tree) -> Iterator[Difference]:
    if old == new:
        return
    if len(path) > PATH_CHARACTERS_MAX:
        raise ValueError("the fields are nested too deeply")
    if isinstance(old, dict) and isinstance(new, dict):
        for name in old | new:
            before = old.get(name, MISSING)
            after = new.get(name, MISSING)
            if before != after:
                step = f".{name}" if PLAIN_NAME.fullmatch(name) else f"[{_text(name)}]"
                yield from _changed_fields((path + step).removeprefix("."), before, after)
    elif isinstance(old, list) and isinstance(new, list):
        yield from _changed_items(path, old, new)
    elif isinstance(old, str) and isinstance(new, str) and _is_compared_by_words(old, new):
        yield from _changed_words(path, old, new)
    elif (old_text := _text(old)) != (new_text := _text(new)):
        yield Difference(path, old_text, new_text)


def _is_compared_by_words(old: str, new: str) -> bool:
    return len(old) > WHOLE_CHARACTERS_MAX or _is_hidden_change(old, new)


def _is_hidden_change(old: str, new: str) -> bool:
    """Whether both texts have masks, and these stand for different text."""
    old_masks = NUMBERED_MASK.findall(old)
    new_masks = NUMBERED_MASK.findall(new)
    return bool(old_masks and new_masks) and old_masks != new_masks


def _changed_items(path: str, old: list[Tree], new: list[Tree]) -> Iterator[Difference]:
    """Compare two lists. Items are matched and named by an identifying field, if there is one."""
    name = _identifying_name(old, new)
    if name is None:
        yield from _changed_positions(path, old, new)
        return
    before = _by_label(old, name)
    after = _by_label(new, name)
    for label in before | after:
        items = before.get(label, MISSING), after.get(label, MISSING)
        yield from _changed_fields(f"{path}[{label}]", *items)
    old_order = ", ".join(label for label in before if label in after)
    new_order = ", ".join(label for label in after if label in before)
    if old_order != new_order:
        yield Difference(f"{path} (order)".lstrip(), old_order, new_order)


def _identifying_name(old: list[Tree], new: list[Tree]) -> str | None:
    """Choose the field by which the items of two lists are matched, or return None. The field's
    values must be unique within each list.

    A field in IDENTIFYING_NAMES is preferred. If the items have no such field, the candidates are
    the string fields by which at least one old item matches a new item. There must be exactly one
    candidate. Numeric fields aren't candidates, because they are often settings."""
    first = next(iter(old + new), None)
    if not isinstance(first, dict):
        return None
    matches: dict[str, int] = {}
    for name in first:
        before = _by_label(old, name)
        after = _by_label(new, name)
        if len(before) == len(old) and len(after) == len(new):
            matches[name] = len(before.keys() & after.keys())
    for name in IDENTIFYING_NAMES:
        if name in matches:
            return name
    if len(old) == len(new) == 1:  # every field is unique
        return None
    if any(name in first for name in IDENTIFYING_NAMES):  # present, but can't identify the items
        return None
    strings = [name for name in matches if matches[name] and isinstance(first[name], str)]
    return strings[0] if len(strings) == 1 else None


def _by_label(items: list[Tree], name: str) -> dict[str, Tree]:
    """Map each item's label to the item. The label is made from the field `name`, and looks like
    `LOG_LEVEL` or `port=80`. The result is empty unless that field is a short, unmasked scalar in
    all items."""
    by_label: dict[str, Tree] = {}
    for item in items:
        value = item.get(name) if isinstance(item, dict) else None
        text = value.decode() if isinstance(value, bytes) else value
        if not isinstance(text, str) or len(text) > LABEL_CHARACTERS_MAX or "•" in text:
            return {}
        label = text if PLAIN_LABEL.fullmatch(text) else f"{name}={_text(value)}"
        by_label[label] = item
    return by_label


def _changed_positions(path: str, old: list[Tree], new: list[Tree]) -> Iterator[Difference]:
    """Compare two lists by position. Equal items are aligned first, so that an insertion doesn't
    change all later items.

    The items of a changed section are compared in pairs if the section has kept its length and had
    at most one object. Otherwise they are reported as removed and added."""
    old_texts = list(map(_sorted_text, old))
    new_texts = list(map(_sorted_text, new))
    for edit in changes(old_texts, new_texts):
        removed = range(edit.old_from, edit.old_to)
        added = range(edit.new_from, edit.new_to)
        objects = [index for index in removed if isinstance(old[index], dict)]
        if len(removed) == len(added) and len(objects) <= 1:
            for old_index, index in zip(removed, added, strict=True):
                yield from _changed_fields(f"{path}[{index}]", old[old_index], new[index])
            continue
        for index in removed:
            yield Difference(f"{path}[{index}]", _text(old[index]), "")
        for index in added:
            yield Difference(f"{path}[{index}]", "", _text(new[index]))


def _sorted_text(tree: Tree) -> str:
    """A text that is equal for equal trees, whatever the order of their fields."""
    if isinstance(tree, dict):
        return "{" + ",".join(_text(name) + _sorted_text(tree[name]) for name in sorted(tree)) + "}"
    if isinstance(tree, list):
        return "[" + ",".join(map(_sorted_text, tree)) + "]"
    return _text(tree)


def _changed_words(path: str, before: str, after: str) -> Iterator[Difference]:
    if before == after:
        return
    old = WORD.findall(before)
    new = WORD.findall(after)

    def texts(edit: Edit) -> tuple[str, str]:
        return "".join(old[edit.old_from : edit.old_to]), "".join(new[edit.new_from : edit.new_to])

    edits: list[Edit] = []
    has_hidden_change = False
    can_join = False
    for edit in changes(old, new):
        if _is_hidden_change(*texts(edit)):
            has_hidden_change = True
            edits += _around_masks(edit, old, new)
            can_join = False
        elif can_join and edit.old_from - edits[-1].old_to <= JOINED_WORDS_MAX:
            edits[-1] = edits[-1]._replace(old_to=edit.old_to, new_to=edit.new_to)
        else:
            edits.append(edit)
            can_join = True
    if has_hidden_change:
        yield Difference(path, "", "", is_hidden=True)
    for edit in edits:
        lead, trail = _surroundings(new, edit.new_from, edit.new_to)
        old_text, new_text = texts(edit)
        if _is_long_word(old_text) and _is_long_word(new_text):  # show where they differ
            head, tail = equal_ends(old_text, new_text)
            old_end = len(old_text) - tail
            new_end = len(new_text) - tail
            lead, trail = _surroundings([lead, new_text[:head], new_text[new_end:], trail], 2, 2)
            old_text = old_text[head:old_end]
            new_text = new_text[head:new_end]
        yield Difference(path, old_text, new_text, lead, trail, edit.new_from)


def _is_long_word(text: str) -> bool:
    return len(text) > WHOLE_CHARACTERS_MAX and bool(WORD.fullmatch(text))


def _around_masks(edit: Edit, old: list[str], new: list[str]) -> Iterator[Edit]:
    """Yield the parts of an edit that remain if all masks count as equal."""
    before = [NUMBERED_MASK.sub("•", word) for word in old[edit.old_from : edit.old_to]]
    after = [NUMBERED_MASK.sub("•", word) for word in new[edit.new_from : edit.new_to]]
    for part in changes(before, after):
        yield Edit(
            edit.old_from + part.old_from,
            edit.old_from + part.old_to,
            edit.new_from + part.new_from,
            edit.new_from + part.new_to,
        )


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
