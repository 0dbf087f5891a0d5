"""Validates peer URLs, and chooses among those of one member."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import IPv6Address

from kvserver.errors import KeydeckError
from kvserver.rafthttp.http_client import PeerUnreachable

PEER_URL = re.compile(
    r"(?:https?|unixs?)://(?:[\w.-]+|\[(?P<ipv6>[\da-fA-F:.]+)(?:%25[\w.-]+)?\]):(?P<port>\d{1,5})"
    r"|unixs?://[\w./-]+",
    re.ASCII,
)


class PeerUrls:
    """Chooses which of a member's peer URLs to use. A failure of the current URL switches to the
    next, round-robin."""

    def __init__(self, urls: tuple[str, ...]) -> None:
        self.all = urls
        self._position = 0

    def current(self) -> str:
        if not self.all:
            raise PeerUnreachable("the member has no peer URL")
        return self.all[self._position % len(self.all)].rstrip("/")

    @contextmanager
    def attempt(self) -> Iterator[str]:
        """Yield the current URL, and switch if the block fails. Attempts that fail together switch
        only once: the two streams would otherwise skip every second URL."""
        position = self._position
        try:
            yield self.current()
        except KeydeckError:
            if self._position == position:
                self._position += 1
            raise

    def replace(self, urls: tuple[str, ...]) -> None:
        if urls != self.all:
            self.all, self._position = urls, 0


def is_peer_url(url: str) -> bool:
    """Whether a URL consists of only a scheme, a host and a port (spec/cluster.md §3.1). This is
    stricter than Python's parser, because etcd members stop at a URL that Go's parser rejects, such
    as one that ends in `/`."""
    found = PEER_URL.fullmatch(url)
    try:
        if found is not None and found["ipv6"]:
            IPv6Address(found["ipv6"])
        return found is not None and int(found["port"] or 0) <= 0xFFFF
    except ValueError:
        return False
