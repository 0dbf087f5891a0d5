"""Every flag is used, unless it is documented as having no effect (spec/config.md §8).

The tests search the source code for each field of `Config`. The exceptions are listed here.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

from kvserver.config.flags import FLAGS

ROOT = Path(__file__).resolve().parents[2] / "kvserver"

USED_OTHERWISE = {
    "auto-compaction-retention": "complete.py converts it to seconds or revisions",
    "config-file": "load.py reads the file",
    "logger": "only one value is valid",
    "socket-reuse-address": "the option is always set on listeners, as in Go",
    "version": "load.py prints it",
}
READ_IN_CONFIG = {
    "log-outputs", "log-level", "log-format", "enable-log-rotation", "log-rotation-config-json",
    "quota-backend-bytes", "heartbeat-interval", "election-timeout", "v2-deprecation",
}  # fmt: skip
"""Fields that config/logging.py or properties of `Config` read."""


def readers(field: str, *, in_config: bool) -> list[str]:
    """Files that read this field of a `Config`."""
    owner = "(?:self|config)" if in_config else "_?config"
    read = re.compile(rf"\b{owner}\.{field}\b")
    return [
        str(path.relative_to(ROOT))
        for path, text in sources().items()
        if (path.parent.name == "config") is in_config and field in text and read.search(text)
    ]


@cache
def sources() -> dict[Path, str]:
    return {path: path.read_text() for path in ROOT.rglob("*.py")}


@pytest.mark.integration
def test_every_flag_is_read_by_the_server_code() -> None:
    unread = [
        name
        for name, flag in FLAGS.items()
        if not flag.warning
        and name not in USED_OTHERWISE
        and not readers(flag.field, in_config=name in READ_IN_CONFIG)
    ]
    assert unread == []


def test_flags_exempt_from_the_unused_flag_check_still_need_their_exemption() -> None:
    for name in USED_OTHERWISE:
        assert not readers(FLAGS[name].field, in_config=False), name
    for name in READ_IN_CONFIG:
        assert readers(FLAGS[name].field, in_config=True), name


def test_list_of_ignored_flags_matches_the_specification() -> None:
    """spec/config.md §8 marks them "skip" or doesn't list them."""
    assert {name for name, flag in FLAGS.items() if flag.warning} == {
        "backend-bbolt-freelist-type", "discovery-fallback", "memory-mlock",
    }  # fmt: skip
