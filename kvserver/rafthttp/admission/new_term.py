"""Makes the other members start a new raft term.

A member that discards its damaged log also loses its vote and the entries that it acknowledged. It
can only rejoin safely in a later term (spec/raft.md §5.1). The requests work with etcd members
too."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from kvserver.membership import Member
from kvserver.raft.codec import encode_message
from kvserver.raft.types import Message, MessageType
from kvserver.rafthttp.admission.identity import Identity
from kvserver.rafthttp.http_client import HttpClient, PeerUnreachable

LINEARIZABLE_READ_PATH = "/downgrade/enabled"
"""The only request of the peer port that makes a linearizable read."""


async def end_term(
    client: HttpClient, identity: Identity, members: Iterable[Member], term: int
) -> bool:
    """Make the cluster move to a term after `term`, by asking its leader to start an election. A
    leader that is already in a later term ignores the request, so it is safe to call this again.

    Return whether the other members have committed an entry in a later term."""
    for member in members:
        if member.id == identity.member_id:
            continue
        for url in member.peer_urls:
            with suppress(PeerUnreachable):
                if await _is_leader(client, url):
                    # The message's higher term makes the leader step down, and TIMEOUT_NOW then
                    # makes it start an election at once.
                    kind = MessageType.TIMEOUT_NOW
                    body = encode_message(Message(kind, member.id, identity.member_id, term + 1))
                    headers = {"Content-Type": "application/protobuf", **identity.request_headers()}
                    sent = await client.request(url, "POST", "/raft", headers, body)
                    return sent.status == 204 and await has_quorum(client, url)
    return False


async def has_quorum(client: HttpClient, url: str) -> bool:
    """Whether the member at `url` can serve a linearizable read. Such a read proves that a quorum
    has committed an entry in the member's current term. Raises `PeerUnreachable` if the member
    doesn't respond."""
    return (await client.request(url, "GET", LINEARIZABLE_READ_PATH)).status == 200


async def leads_quorum(client: HttpClient, url: str) -> bool:
    """Whether the member at `url` is the leader, and has a quorum."""
    with suppress(PeerUnreachable):
        if await _is_leader(client, url):
            # etcd 3.4 lacks this path. Its leader steps down soon after it has lost its quorum.
            return (await client.request(url, "GET", LINEARIZABLE_READ_PATH)).status in (200, 404)
    return False


async def _is_leader(client: HttpClient, url: str) -> bool:
    """Whether the member at `url` is the leader. The request renews the nonexistent lease 0, and
    only the leader responds with "lease not found". Raises `PeerUnreachable`."""
    response = await client.request(url, "POST", "/leases")
    return "lease not found" in response.text
