"""Spin finds no fault in the rules in which Keydeck departs from etcd's Raft, and finds the bugs
that are planted in them (departures.pml, tests/README.md)."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.programs.tools import system_program

pytestmark = pytest.mark.system("planted-bugs")

MODEL = Path(__file__).with_name("departures.pml")
MEMORY_MEGABYTES_MAX = 2000


class Bounds(NamedTuple):
    """The first `founders` of the `members` are voters. The model describes the other bounds."""

    members: int
    founders: int
    terms: int
    entries: int
    changes: int = 0
    losses: int = 0
    tears: int = 0


SEARCHES = {
    "three voters": Bounds(3, 3, terms=3, entries=4, losses=1, tears=1),
    "growing from one voter": Bounds(3, 1, terms=2, entries=5, changes=2, losses=1),
    "shrinking to one voter": Bounds(3, 3, terms=2, entries=4, changes=2, losses=1),
    "three terms": Bounds(3, 2, terms=3, entries=4, changes=1, losses=1, tears=1),
    "two lost logs": Bounds(3, 3, terms=3, entries=3, changes=1, losses=2),
    "growing to four voters": Bounds(4, 3, terms=2, entries=3, changes=1, losses=1),
    "shrinking from four voters": Bounds(4, 4, terms=2, entries=3, changes=1),
}

ELECTION, ENTRIES, READ = "one_leader_per_term", "leader_has_committed_entries", "read_is_fresh"
BUGS = {
    "hint_before_leader_sync": (Bounds(3, 3, 1, 1), ENTRIES),
    "hint_before_follower_sync": (Bounds(3, 3, 1, 1), ENTRIES),
    "hint_before_term_sync": (Bounds(3, 3, 1, 1, tears=1), ENTRIES),
    "hint_without_match": (Bounds(3, 3, 3, 2), "committed_entries_never_change"),
    "hint_kept_in_new_term": (Bounds(3, 3, 2, 1), ENTRIES),
    "hint_with_more_voters": (Bounds(5, 5, 1, 1), ENTRIES),
    "hint_to_learner": (Bounds(4, 3, 1, 1), ENTRIES),
    "hint_by_removed_leader": (Bounds(4, 4, 1, 3, changes=1), ENTRIES),
    "hint_before_old_entries_are_applied": (Bounds(3, 3, 3, 2), ENTRIES),
    "read_ignores_hints": (Bounds(3, 3, 1, 2), READ),
    "read_before_first_commit": (Bounds(3, 3, 2, 2), READ),
    "request_of_any_term": (Bounds(3, 3, 2, 2), READ),
    "request_of_learner": (Bounds(4, 3, 2, 2), READ),
    "request_with_more_voters": (Bounds(5, 5, 2, 2), READ),
    "request_at_removed_leader": (Bounds(4, 4, 2, 3, changes=1), READ),
    "only_voter_skips_applying": (Bounds(2, 1, 1, 3, changes=1), READ),
    "only_voter_before_first_commit": (Bounds(1, 1, 2, 2), READ),
    "only_voter_with_others": (Bounds(3, 3, 2, 2), READ),
    "lost_term_forgotten": (Bounds(3, 3, 2, 2, losses=1), READ),
    "lost_votes_twice": (Bounds(3, 3, 1, 1, losses=1), ELECTION),
    "lost_votes_for_any_log": (Bounds(3, 3, 1, 1, losses=1), ENTRIES),
    "lost_campaigns_before_applying": (Bounds(3, 3, 2, 2, losses=1), ENTRIES),
    "restart_forgets_changes": (Bounds(3, 1, 2, 4, changes=2), ENTRIES),
}
"""The model's hint_during_change, hint_for_old_entry and lost_term_reused violate nothing."""
SITUATIONS = {
    "early_commit": "three voters",
    "early_commit_after_change": "growing from one voter",
    "early_commit_by_lost_member": "three voters",
    "read_waits_for_hint": "three voters",
    "read_by_request": "three voters",
    "read_by_request_during_change": "growing to four voters",
    "read_by_only_voter": "growing from one voter",
    "read_after_shrinking": "shrinking to one voter",
    "lost_member_votes": "three voters",
    "lost_member_leads": "three voters",
}


def search(bounds: Bounds, planted: str, directory: Path) -> str | None:
    """Return the name of the first invariant that is violated, or None after a complete search.
    After a violation, `./pan -r` in `directory` prints the steps that lead to it."""
    values = bounds._asdict() | {"founders": 2**bounds.founders - 1, "planted": planted}
    definitions = [f"-D{name.upper()}={value}" for name, value in values.items()]
    (directory / MODEL.name).write_bytes(MODEL.read_bytes())
    optimization = "-O2" if planted == "nothing" or bounds.members > 3 else "-O0"
    options = [optimization, "-w", "-DSAFETY", "-DNOREDUCE", f"-DMEMLIM={MEMORY_MEGABYTES_MAX}"]
    for command in (
        [system_program("spin"), *definitions, "-o2", "-a", MODEL.name],  # -o2 keeps all variables
        [system_program("gcc"), *options, "-o", "pan", "pan.c"],
        ["./pan", "-n"],
    ):
        run = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        assert run.returncode == 0, run.stdout + run.stderr
    print(run.stdout)
    if violated := re.search(r"assertion violated (\w+)", run.stdout):
        return violated[1]
    assert "errors: 0" in run.stdout
    assert not re.search("not completed|too small", run.stdout)
    return None


@pytest.mark.parametrize("name", SEARCHES)
def test_a_complete_search_finds_no_fault(name: str, tmp_path: Path) -> None:
    assert search(SEARCHES[name], "nothing", tmp_path) is None


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug: str, tmp_path: Path) -> None:
    bounds, invariant = BUGS[bug]
    assert search(bounds, bug, tmp_path) == invariant


@pytest.mark.parametrize("situation", SITUATIONS)
def test_a_complete_search_reaches_the_situation(situation: str, tmp_path: Path) -> None:
    assert search(SEARCHES[SITUATIONS[situation]], situation, tmp_path) == "is_not_reached"
