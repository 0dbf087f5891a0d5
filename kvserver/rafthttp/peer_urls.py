"""Validates peer URLs, and chooses which of a member's peer URLs to connect to."""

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
        """Return the URL to use now. Raises `PeerUnreachable` if the member has no URL."""
        if not self.all:
            raise PeerUnreachable("the member has no peer URL")
        return self.all[self._position % len(self.all)].rstrip("/")

    @contextmanager
    def attempt(self) -> Iterator[str]:
        """Yield the current URL, and switch to the next URL if the block raises `KeydeckError`.

        Concurrent attempts that fail at the same URL switch only once. A member opens two streams
        to each peer. If both failures counted, every second URL would be skipped."""
        position = self._position
        try:
            yield self.current()
        except KeydeckError:
            if self._position == position:
                self._position += 1
            raise

    def replace(self, urls: tuple[str, ...]) -> None:
        if urls != self.all:
            self.all = urls
            self._position = 0


def is_peer_url(url: str) -> bool:
    """Whether a URL consists of only a scheme, a host and a port (spec/cluster.md §3.1). This is
    stricter than Python's parser, because an etcd member exits if Go's parser rejects a peer URL,
    such as a URL that ends in `/`."""
    match = PEER_URL.fullmatch(url)
    if match is None:
        return False
    if match["ipv6"]:
        try:
            IPv6Address(match["ipv6"])
        except ValueError:
            return False
    return int(match["port"] or 0) <= 0xFFFF
