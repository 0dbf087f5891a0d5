"""The search for keys that the key browser and the command palette share.

etcd has no search index, so the console must scan the keys, which can take long. Each HTTP request
therefore scans for a moment (one step). Its response contains the URL of the next step, and that
URL holds the progress. So a search ends as soon as the browser stops sending requests."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial

from django.http import HttpRequest

from console.cluster_api import Reader
from console.domain.byte_text import show
from console.domain.keys.search import Needle, Progress, SearchStep, scan
from console.domain.keys.view_options import ViewOptions, bytes_of, number_of
from console.web.key_urls import query_url
from kvserver.client.key_ranges import prefix_range

STEP_SECONDS_MAX = 0.3
"""The value that is being searched at this time can take another half second."""


@dataclass(frozen=True, slots=True)
class Search:
    """A search for `needle` in the keys under `prefix`, and its progress so far."""

    prefix: bytes
    needle: Needle
    view_options: ViewOptions
    progress: Progress

    @classmethod
    def from_query(cls, query: Mapping[str, str], *, in_values: bool = False) -> Search:
        """Read a search from URL parameters. Raises InvalidInput if a parameter is malformed."""
        view_options = ViewOptions.from_query(query)
        text = query.get("q", "")
        words = [text] if in_values or not text.strip() else text.split()
        ignores_case = query.get("case") != "match"
        first, *others = (Needle.parse(word, ignores_case, in_values) for word in words)
        needle = replace(first, other_words=tuple(others))
        progress = Progress(
            revision=view_options.revision or number_of(query.get("pin", "")),
            last_key=bytes_of(query.get("after", "")) or None,
            scanned=number_of(query.get("scanned", "")),
            found=number_of(query.get("found", "")),
            cut=number_of(query.get("cut", "")),
        )
        return cls(bytes_of(query.get("prefix", "")), needle, view_options, progress)

    def step(self, reader: Reader, shown: range) -> SearchStep:
        """Continue the search for about STEP_SECONDS_MAX. Matches are numbered across all steps,
        and only the matches whose number is in `shown` are returned. Raises ClusterError if a read
        fails."""
        reader = reader.reading(is_serializable=self.view_options.is_serializable)
        deadline = time.monotonic() + STEP_SECONDS_MAX
        step = scan(
            partial(reader.part, has_values=self.needle.in_values),
            prefix_range(self.prefix),
            self.needle,
            self.progress,
            shown,
            is_out_of_time=lambda: time.monotonic() > deadline,
        )
        if self.needle.in_values:
            return step
        keys = reader.with_leases([match.key for match in step.matches], step.progress.revision)
        matches = (replace(match, key=key) for match, key in zip(step.matches, keys, strict=True))
        return replace(step, matches=tuple(matches))


def next_step_url(request: HttpRequest, step: SearchStep) -> str:
    """The URL that continues the request's search, or "" if it has seen every key."""
    if step.is_complete:
        return ""
    progress = {
        "pin": step.progress.revision,
        "after": show(step.progress.last_key or b""),
        "scanned": step.progress.scanned,
        "found": step.progress.found,
        "cut": step.progress.cut,
    }
    return query_url(request.path, **{**request.GET.dict(), **progress})
