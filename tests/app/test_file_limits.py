"""The file descriptor limit is raised, and some descriptors are reserved (spec/config.md §4)."""

from __future__ import annotations

import resource

import pytest

from kvserver.errors import FatalError
from kvserver.platform.process_limits import (
    RESERVED_DESCRIPTORS,
    connections_max,
    raise_open_files_limit,
)


def test_some_file_descriptors_are_reserved_for_the_server() -> None:
    assert sum(connections_max(1024)) == 1024 - RESERVED_DESCRIPTORS
    assert connections_max(RESERVED_DESCRIPTORS + 1) == (1, 1, 1, 1)
    with pytest.raises(FatalError, match="file descriptor limit of etcd process is too low"):
        connections_max(RESERVED_DESCRIPTORS)


def test_soft_file_descriptor_limit_is_raised_to_the_hard_limit() -> None:
    soft, hard = before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 512), hard))
    try:
        limit = raise_open_files_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)
        assert limit in (hard, 2**31 - 1)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
