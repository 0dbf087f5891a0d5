"""Folding never hides a change."""

from __future__ import annotations

import json
from collections import Counter, defaultdict

from hypothesis import example, given, settings
from hypothesis import strategies as st

from console.domain.history import folding
from console.domain.history.folding import RARE_TIMES_MAX, Timeline
from console.domain.history.timeline import TimelineEntry, entries_of
from console.domain.records import Event, Key

KEYS = [b"/other", *(b"/folder/%d" % number for number in range(12))]
FIELDS = st.dictionaries(st.sampled_from("abc"), st.integers(0, 2))
WRITES = st.lists(st.tuples(st.sampled_from(KEYS), FIELDS), min_size=20, max_size=60)


def entries_for(writes: list[tuple[bytes, str]], initial: bytes = b"{}") -> list[TimelineEntry]:
    """The entries for puts from revision 2 on, newest first. All keys exist before."""
    current = {key: Key(key, initial, 1, 1, 1, 0) for key, _ in writes}
    events = []
    for revision, (key, value) in enumerate(writes, start=2):
        before = current[key]
        current[key] = Key(key, value.encode(), 1, revision, before.version + 1, 0)
        events.append(Event(revision, key, False, current[key], before))
    return list(entries_of(events))[::-1]


def changed_fields(timeline: Timeline) -> Counter[tuple[bytes, str]]:
    found: Counter[tuple[bytes, str]] = Counter()
    for row in timeline.rows:
        for line in row.lines:
            if line.difference:
                found[line.key, line.difference.path] += line.times
    return found


@settings(deadline=None, max_examples=50)
@given(WRITES, st.sampled_from([3, 40]), st.booleans())
def test_folded_rows_have_every_field_of_the_unfolded_list(writes, rows_max, folds_folders) -> None:
    entries = entries_for([(key, json.dumps(fields)) for key, fields in writes])
    folded = Timeline(rows_max, folds=True, folds_folders=folds_folders)
    left_over = folded.extend(entries)
    unfolded = Timeline(len(entries), folds=False)
    unfolded.extend(entry for entry in entries if entry.revision > left_over)

    expected: Counter[tuple[bytes, str]] = Counter()
    stored: dict[bytes, dict[str, int]] = defaultdict(dict)
    for revision, (key, fields) in enumerate(writes, start=2):
        if revision > left_over:
            expected.update({(key, name) for name, _ in stored[key].items() ^ fields.items()})
        stored[key] = fields
    assert changed_fields(folded) == changed_fields(unfolded) == expected
    assert sum(row.times for row in folded.rows) == len(unfolded.rows)
    for row in folded.rows:
        is_frequent = [line.times > RARE_TIMES_MAX for line in row.lines]
        assert is_frequent == sorted(is_frequent)


@settings(deadline=None, max_examples=50)
@given(
    st.lists(st.none() | st.integers(0, 2), max_size=12), st.sampled_from([json.dumps, "\n".join])
)
@example([1, None, 1], json.dumps)
@example([1, None, 1], "\n".join)
def test_last_edit_of_every_item_is_shown_when_positions_shift(steps, dump) -> None:
    """A step edits the item at an index, or removes the first item (None)."""
    items = list("abcdefghijklmnop")
    initial = dump(items).encode()
    writes = []
    last_edits = {}
    for revision, index in enumerate(steps, start=2):
        if index is None:
            del items[0]
        else:
            name = items[index][0]
            items[index] = f"{name}{revision}"
            last_edits[name] = revision
        writes.append((b"k", dump(items)))
    timeline = Timeline(1, folds=True)
    timeline.extend(entries_for(writes, initial))
    shown = {line.revision for row in timeline.rows for line in row.lines}
    assert shown >= set(last_edits.values())


def test_rare_change_is_the_first_line_among_the_heartbeats_of_many_keys() -> None:
    writes = [(b"/nodes/7", "holder=b beat=0")]
    for beat in range(1, 6):
        for node in range(50):
            holder = "b" if node == 7 else "a"
            writes.append((b"/nodes/%d" % node, f"holder={holder} beat={beat}"))
    timeline = Timeline(40, folds=True, folds_folders=True)
    assert not timeline.extend(entries_for(writes, b"holder=a beat=0"))
    [row] = timeline.rows
    assert str(row.lines[0].difference) == "holder=[a → b] beat=0"
    assert row.key_count == 50


def test_list_ends_before_the_first_change_that_was_not_compared(monkeypatch) -> None:
    monkeypatch.setattr(folding, "PROCESSOR_SECONDS_MAX", -1)
    timeline = Timeline(40, folds=True)
    assert timeline.extend(entries_for([(b"k", "1"), (b"k", "2")])) == 2
    assert [row.times for row in timeline.rows] == [1]
