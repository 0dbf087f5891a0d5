"""Hunks have the form of `diff -u`, and the work for them is limited."""

from __future__ import annotations

import difflib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvserver.admin.values import line_diff
from kvserver.admin.values.line_diff import Edit, changes, hunks

pytestmark = pytest.mark.integration

LINES = st.lists(st.sampled_from("abc"), max_size=30)


@given(LINES, LINES)
def test_diff_applied_to_the_old_text_gives_the_new_text(old: list[str], new: list[str]) -> None:
    patched = list(old)
    for hunk in reversed(list(hunks(old, new))):
        kept = [line for sign, line in hunk.lines if sign != "-"]
        assert kept == new[hunk.new.start : hunk.new.stop]
        patched[hunk.old.start : hunk.old.stop] = kept
    assert patched == new


@given(st.sets(st.integers(0, 39)), st.sets(st.integers(0, 39)))
def test_diff_produces_the_same_hunks_as_difflib_when_all_lines_are_unique(
    removed: set[int], added: set[int]
) -> None:
    old = [str(number) for number in range(40) if number not in added]
    new = [str(number) for number in range(40) if number not in removed]
    lines = []
    for hunk in hunks(old, new):
        lines += [hunk.header, *(sign + line for sign, line in hunk.lines)]
    assert lines == list(difflib.unified_diff(old, new, lineterm=""))[2:]


@pytest.mark.parametrize("limit", ["EDITS_MAX", "COMPARISONS_MAX"])
def test_diff_returns_one_large_change_when_it_exceeds_its_comparison_limit(
    limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = list("=a=====b="), list("=A=====B=")
    assert changes(old, new) == [Edit(1, 2, 1, 2), Edit(7, 8, 7, 8)]
    monkeypatch.setattr(line_diff, limit, 3)
    assert changes(old, new) == [Edit(1, 8, 1, 8)]


def test_diff_of_many_replaced_lines_marks_only_those_lines() -> None:
    old = [str(number) for number in range(6 * line_diff.EDITS_MAX)]
    new = [f"new {line}" if number % 6 == 0 else line for number, line in enumerate(old)]
    removed = [line for hunk in hunks(old, new) for sign, line in hunk.lines if sign == "-"]
    assert removed == old[::6]
