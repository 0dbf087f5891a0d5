"""Lowers the console's limits, which are found by the names of their constants."""

from __future__ import annotations

import re
import sys
from random import Random

import pytest

import console.urls  # noqa: F401 (imports all pages, so that their limits are found)
from console.domain.keys import tree
from console.jobs.transfer import comparisons
from console.pages.keys.tree_pane import read_tree

MODULES = re.compile(r"console\.|kvserver\.admin\.(history|batches)")
LIMIT = re.compile(r"_MAX$|_SHOWN$|_PER_|^PAGE_|_(KEYS|EVENTS|REVISIONS)(_MIN)?$")
KEPT = re.compile(
    "INT64|BYTES|CHAR|LENGTH|SECONDS|GROWTH|ATTEMPTS|FOLDERS|PIECES|PREVIEWS|^KEYS_MAX"
)
"""Names that aren't counts, and limits that refuse a request instead of shortening its answer."""
LOWEST = {"MANY_KEYS": 8, "OPS_MAX": 4, "COUNTED_REVISIONS_MAX": 20, "COUNTS_LISTED_MAX": 13}
"""Limits that make no sense below these values."""


def lower_limits(monkeypatch: pytest.MonkeyPatch, rng: Random) -> None:
    """Lower most limits, but not all, so that no limit always hides another."""
    seed = rng.random()
    for module in [module for name, module in sys.modules.items() if MODULES.match(name)]:
        for name, value in list(vars(module).items()):
            if type(value) is int and LIMIT.search(name) and not KEPT.search(name):
                # The choice depends only on the constant, so the copies that `from … import` made
                # get the same value, and it doesn't matter which modules other tests imported.
                own_rng = Random(f"{seed} {name} {value}")
                if own_rng.random() < 0.8:
                    monkeypatch.setattr(module, name, LOWEST.get(name) or own_rng.choice([2, 3]))
    for function in (tree.read_branch, read_tree):  # these defaults were bound on import
        monkeypatch.setitem(function.__kwdefaults__, "nodes_max", tree.NODES_MAX)
    monkeypatch.setattr(comparisons.blocks, "__defaults__", (comparisons.VALUES_PER_CALL,))
    if rng.random() < 0.5:  # each request then reads only one window of the history
        monkeypatch.setattr("console.cluster_api.timeline.SEARCH_SECONDS", 0)
