"""Previews a membership change: how it affects the quorum, and whether it is safe.

The console shows the preview, and `keydeck join` stops at a failed check. The server makes its own
checks too (spec/cluster.md §3.6)."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv6Address, ip_address
from urllib.parse import urlsplit

from kvserver.admin.health.facts import Member
from kvserver.admin.health.links import connected_count, cut_links
from kvserver.admin.health.model import Health, MemberHealth, State, dependable_count, quorum

IN_SYNC_PERCENT = 90
"""The share of the leader's log that a learner needs to be promoted (spec/cluster.md §3.4)."""
VOTERS_USUAL_MAX = 7
"""The largest recommended number of voters; more slow down writes for little benefit."""
HOST_NAME = re.compile(r"(?![\d.]+$)[\w-]+(\.[\w-]+)*\.?")
"""A host name. Digits and dots alone are a mistyped IP address. Docker allows underscores."""


@dataclass(frozen=True, slots=True)
class Quorum:
    """The number of voters, and how many of them can acknowledge writes."""

    voters: int
    up: int
    unsure: int = 0
    """How many of the `up` voters may be lagging, or lack a connection to another voter. They count
    toward the current quorum, but `survives` doesn't rely on them."""

    @property
    def needed(self) -> int:
        return quorum(self.voters)

    @property
    def survives(self) -> int:
        """Return how many more voters can fail without losing the quorum; -1 if the quorum is
        already lost."""
        if self.up < self.needed:
            return -1
        return max(0, self.up - self.unsure - self.needed)


@dataclass(frozen=True, slots=True)
class Check:
    """A precondition of a membership change. `text` is shown if the precondition isn't met. An
    unmet check blocks the change if `is_required`, and is otherwise only a warning."""

    name: str
    is_met: bool
    text: str
    is_required: bool = True
    remedy: str = ""
    """The Django URL name of the console page where the problem can be fixed."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The preview of a membership change: quorum before and after, checks and consequences."""

    before: Quorum
    after: Quorum
    checks: tuple[Check, ...]
    points: tuple[str, ...] = ()
    """The consequences of the change, as sentences for the user."""

    @property
    def unmet(self) -> list[Check]:
        return [check for check in self.checks if not check.is_met]

    @property
    def is_ready(self) -> bool:
        return all(check.is_met for check in self.checks if check.is_required)


def quorum_of(rows: Iterable[MemberHealth]) -> Quorum:
    voters = [row for row in rows if not row.member.is_learner]
    running = [row for row in voters if row.can_acknowledge]
    return Quorum(len(voters), len(running), len(running) - dependable_count(running))


def start_flags(
    name: str,
    peer_urls: Sequence[str],
    members: Sequence[Member],
    added: Member,
    client_url: str = "",
) -> dict[str, str]:
    """Return the flags for starting a newly added member, as a map from flag to value.

    If `client_url` is empty, it is guessed from the other members' URLs. Values in capitals, such
    as SERVER.crt, are placeholders that the user must replace."""
    client_url = client_url or _guess_client_url(peer_urls[0], members)
    others = [
        f"{member.name or member.hex_id}={url}"
        for member in members
        if member.id != added.id
        for url in member.peer_urls
    ]
    new_member = [f"{name}={url}" for url in peer_urls]
    flags = {
        "name": name,
        "initial-cluster": ",".join([*others, *new_member]),
        "initial-cluster-state": "existing",
        "initial-advertise-peer-urls": ",".join(peer_urls),
        "listen-peer-urls": ",".join(map(_listen_url, peer_urls)),
        "advertise-client-urls": client_url,
        "listen-client-urls": _listen_url(client_url),
    }
    if client_url.startswith("https:"):
        flags |= {"cert-file": "SERVER.crt", "key-file": "SERVER.key"}
    if any(url.startswith("https:") for url in peer_urls):
        flags |= {
            "peer-cert-file": "PEER.crt",
            "peer-key-file": "PEER.key",
            "peer-trusted-ca-file": "PEER-CA.crt",
            "peer-client-cert-auth": "true",
        }
    # Use the largest existing quota, because one member that exceeds its quota stops all writes.
    # A quota of 0 is unknown, and a negative quota is unlimited.
    if quotas := {member.status.db_quota_bytes for member in members if member.status} - {0}:
        flags["quota-backend-bytes"] = str(-1 if min(quotas) < 0 else max(quotas))
    return flags


def _guess_client_url(peer_url: str, members: Sequence[Member]) -> str:
    """Guess a new member's client URL, from the host of `peer_url` and the other members' scheme.

    If another member has the same peer port, its client port is used. Otherwise the client port is
    the peer port minus one, such as 2379 for 2380. An address that a member uses is skipped."""
    address, _, peer_port = peer_url.rpartition(":")
    scheme, _, host = address.partition("://")
    port = str(int(peer_port) - 1) if peer_port.isdecimal() else "2379"
    for member in members:
        client_url = member.endpoints[0] if member.endpoints else ""
        if client_url.startswith("http"):
            scheme, _, _ = client_url.partition(":")
            if any(url.endswith(f":{peer_port}") for url in member.peer_urls):
                _, _, port = client_url.rpartition(":")
    while not check_urls_unused([f"{scheme}://{host}:{port}"], members).is_met:
        port = str(int(port) + 1)
    return f"{scheme}://{host}:{port}"


def _listen_url(url: str) -> str:
    """Return the listen URL for an advertised URL.

    A member can't listen on a host name, so the name becomes a placeholder for the IP address.
    0.0.0.0 isn't suggested, because it would open the port on all networks."""
    parts = urlsplit(url)
    if _ip_addresses(parts.hostname or ""):
        return url
    return f"{parts.scheme}://ITS-IP-ADDRESS:{parts.port}"


def _ip_addresses(host: str) -> list[IPv4Address | IPv6Address]:
    """Return the IP addresses that `host` stands for on every machine. Other names aren't resolved,
    because they may not exist yet, or only in the members' network."""
    try:
        return [ip_address(host)]
    except ValueError:
        return [ip_address("127.0.0.1"), ip_address("::1")] if host == "localhost" else []


# -- the name and the addresses of a member


def bad_name(name: str) -> str:
    """Return the reason why no member can be started with this name, or ""."""
    if "," in name or "=" in name:
        return "A name can't contain “,” or “=”, because they are separators in --initial-cluster."
    if not name.isprintable():
        return "A name can't contain tabs, line breaks or invisible characters."
    return ""


def bad_peer_urls(urls: Sequence[str]) -> str:
    """Return the reason why these peer URLs are invalid, or "" (spec/cluster.md §3.1)."""
    if not urls:
        return "Enter one address per line, such as http://10.0.0.4:2380."
    for url in urls:
        try:
            parts = urlsplit(url)
            port = parts.port
        except ValueError:
            return f"{url} is not a valid address. Use the form http://10.0.0.4:2380."
        if parts.scheme not in ("http", "https") or not parts.hostname:
            return f"{url} must start with http:// or https:// and a host."
        if port is None:
            return f"{url} has no port. Add one, such as :2380."
        if port == 0:
            return f"{url} has port 0, which can't be connected to. Use a port such as 2380."
        if parts.path or parts.query or parts.fragment or "@" in parts.netloc:
            return f"{url} must consist of scheme, host and port only."
        addresses = _ip_addresses(parts.hostname)
        if not addresses and not HOST_NAME.fullmatch(parts.hostname):
            return f"{url} has an invalid host. Use an IP address or a host name."
        if any(address.is_unspecified for address in addresses):
            return f"{url} is only valid for listening. Use the machine's IP address or host name."
    return ""


def check_name(name: str, members: Sequence[Member]) -> Check:
    """Check that no member has the name of a new member, which couldn't start otherwise."""
    is_taken = any(member.is_started and member.name == name for member in members)
    text = f"A member is already named {name}: choose another name, or remove that member first"
    return Check("name-unused", not is_taken, text)


def check_urls_unused(urls: Sequence[str], members: Sequence[Member]) -> Check:
    """Check that no member listens on one of `urls`, for peers or for clients."""
    used = []
    for url in urls:
        sockets = _sockets([url])
        for member in members:
            if sockets & _sockets(member.peer_urls):
                used.append(f"{url} is already used by {member.label}")
            elif sockets & _sockets(member.endpoints):
                used.append(f"{url} is already used by {member.label} for its clients")
    return Check("urls-unused", not used, "; ".join(used))


def _sockets(urls: Iterable[str]) -> set[tuple[str, int | None]]:
    """Return the hosts and ports of `urls`, in a form that doesn't depend on their spelling."""
    sockets: set[tuple[str, int | None]] = set()
    for url in urls:
        with suppress(ValueError):  # a member can advertise any text as its client URL
            parts = urlsplit(url)
            if parts.scheme in ("http", "https"):
                host = (parts.hostname or "").removesuffix(".")
                spellings = list(map(str, _ip_addresses(host))) or [host]
                sockets.update((spelling, parts.port) for spelling in spellings)
    return sockets


def _check_peer_tls(urls: Sequence[str], members: Sequence[Member]) -> Check:
    existing = {urlsplit(url).scheme for member in members for url in member.peer_urls}
    new = {urlsplit(url).scheme for url in urls}
    if existing == {"http"}:
        text = "The members use no TLS between each other, and https:// needs certificates"
        return Check("uses-tls", "https" not in new, text, is_required=False)
    text = "All members use TLS between each other, so the peer addresses must start with https://"
    return Check("uses-tls", not ("http" in new and existing == {"https"}), text)


def _check_not_loopback(urls: Sequence[str], members: Sequence[Member]) -> Check:
    """Warn of a loopback address if no member has one. It still works if they share a machine."""
    existing = [url for member in members for url in member.peer_urls]
    is_odd = bool(existing) and _has_loopback(urls) and not _has_loopback(existing)
    text = "A loopback address works only if all members run on the same machine"
    return Check("not-loopback", not is_odd, text, is_required=False)


def _has_loopback(urls: Sequence[str]) -> bool:
    return any(each.is_loopback for host, _ in _sockets(urls) for each in _ip_addresses(host))


# -- the changes


def plan_add(
    health: Health,
    members: Sequence[Member],
    urls: Sequence[str],
    *,
    as_voter: bool,
    name: str = "",
) -> Plan:
    """Preview adding a member with the peer URLs `urls`, as a voter or as a learner. `name` is the
    name with which the member will be started, if that is known."""
    before = quorum_of(health.rows)
    after = Quorum(before.voters + 1, before.up, before.unsure) if as_voter else before
    waiting = [row.member for row in health.rows if row.state is State.NOT_STARTED]
    learners = [row.member for row in health.rows if row.member.is_learner]
    checks = [
        *_check_leader(health),
        _check_quorum(before),
        Check(
            "all-started",
            not waiting,
            f"The member {', '.join(member.label for member in waiting)} has been added, but "
            "hasn't started. Start it, correct its addresses on its page, or remove it",
        ),
        check_urls_unused(urls, members),
        check_name(name, members),
        _check_peer_tls(urls, members),
        _check_not_loopback(urls, members),
    ]
    if before.needed <= before.up < before.voters:  # a voter is down (spec/cluster.md §3.6)
        text = "The cluster may reject this while a voter is unavailable: repair or remove it first"
        checks.append(Check("voters-up", False, text, is_required=False))
    points = []
    if as_voter:
        checks.append(
            Check(
                "keeps-quorum",
                after.survives >= 0,
                "Writes would stop until the new voter has started: there would be no quorum",
            )
        )
        points.append(
            "It counts as a voter at once, although it has no data yet. Until it has caught up, "
            "the cluster tolerates fewer failures, not more."
        )
    else:
        checks.append(
            Check(
                "no-other-learner",
                not learners,
                "There is already a learner; most clusters allow only one",
                is_required=False,
            )
        )
        points.append(
            "A learner receives the data but doesn't vote, so the quorum stays the same. "
            "Promote it when it has caught up."
        )
    points += _size_advice(before.voters + 1)
    return Plan(before, after, tuple(checks), tuple(points))


def plan_promote(health: Health, row: MemberHealth) -> Plan:
    before = quorum_of(health.rows)
    up = before.up + 1 if row.is_usable else before.up
    voters = [other for other in health.rows if other is row or not other.member.is_learner]
    after = Quorum(before.voters + 1, up, up - dependable_count(voters))
    checks = (
        *_check_leader(health),
        Check("is-learner", row.member.is_learner, f"{row.member.label} is already a voter"),
        *_check_caught_up(health, row),
        Check("within-quota", not row.member.promotion_obstacle, row.member.promotion_obstacle),
        Check(
            "keeps-quorum",
            after.survives >= 0,
            "The cluster would have no quorum after the promotion",
        ),
    )
    points = ["It will count toward the quorum required for writes."]
    points += _size_advice(after.voters)
    return Plan(before, after, checks, tuple(points))


def _check_caught_up(health: Health, row: MemberHealth) -> list[Check]:
    if row.state is State.UNREACHABLE:  # for example, if a tunnel reaches only another member
        text = (
            f"{row.member.label} is running, but its progress can't be read from here. The leader "
            "refuses the promotion if it is behind"
        )
        return [Check("caught-up", False, text, is_required=False)]
    share = _synced_percent(health, row)
    text = f"It has {share} % of the leader's Raft log; {IN_SYNC_PERCENT} % is required"
    return [_check_usable(row), Check("caught-up", share >= IN_SYNC_PERCENT, text)]


def plan_remove(health: Health, row: MemberHealth) -> Plan:
    member = row.member
    before = quorum_of(health.rows)
    is_up = row.can_acknowledge
    after = quorum_of(other for other in health.rows if other.member.id != member.id)
    others_down = [
        other.member.label
        for other in health.rows
        if other.member.id != member.id and not other.member.is_learner and not other.is_running
    ]
    checks = [
        *_check_leader(health),
        _check_quorum(before),
        Check("keeps-voter", after.voters > 0, "It is the last voter"),
    ]
    if not member.is_learner and after.voters:
        checks.append(
            Check(
                "keeps-quorum",
                after.survives >= 0,
                "The remaining voters would have no quorum: writes would stop permanently",
            )
        )
    if warning := removal_warning(health, member.id):
        checks.append(Check("others-connected", False, warning, is_required=False))
    if is_up and others_down and not member.is_learner:
        checks.append(
            Check(
                "others-up",
                False,
                f"{', '.join(others_down)} doesn't respond: remove it first, because this member "
                "is still needed",
            )
        )
    # If the others aren't connected, a transfer would leave one of them without a leader.
    if row.is_leader and is_up and len(health.rows) > 1 and not warning:
        checks.append(
            Check(
                "is-not-leader",
                False,
                f"{member.label} is the leader: transfer the leadership first to avoid an election",
                is_required=False,
                remedy="move_leader",
            )
        )
    points = [
        "The removed member stops and can't rejoin with the same ID. Its data "
        "directory can't be reused.",
        "Clients configured with only this member's address will lose access.",
    ]
    return Plan(before, after, tuple(checks), tuple(points))


def removal_warning(health: Health, member_id: int) -> str:
    """Return a warning if cut links may keep the other voters from forming a quorum without this
    member, or else ""."""
    voters = [row for row in health.rows if not row.member.is_learner]
    others = [row for row in voters if row.member.id != member_id]
    running = [row.member for row in others if row.can_acknowledge]
    links = cut_links(running)
    is_voter = len(others) < len(voters)
    if not (is_voter and links) or connected_count(running) >= quorum(len(others)):
        return ""
    pairs = ", or between ".join(f"{one.label} and {other.label}" for one, other in links)
    return f"Writes may stop without this member, because there is no connection between {pairs}"


def plan_update(
    health: Health, row: MemberHealth, members: Sequence[Member], urls: Sequence[str]
) -> Plan:
    """Preview changing the peer URLs of the member in `row` to `urls`."""
    before = quorum_of(health.rows)
    # The member may keep its own peer URLs, but it can't use its client URLs for peers.
    users = [replace(each, peer_urls=()) if each.id == row.member.id else each for each in members]
    others = quorum_of(other for other in health.rows if other.member.id != row.member.id)
    is_needed = others.voters > 0 and others.up < before.needed <= before.up
    checks = (
        *_check_leader(health),
        check_urls_unused(urls, users),
        # Only advice, because this change is how a cluster turns TLS on or off.
        replace(_check_peer_tls(urls, members), is_required=False),
        _check_not_loopback(urls, members),
        Check(
            "keeps-quorum",
            not is_needed,
            f"The quorum needs {row.member.label}: writes can stop if the other members can't "
            "reach it at the new addresses",
            is_required=False,
        ),
    )
    points = (
        "The other members will connect to these addresses. A wrong address disconnects this "
        "member.",
        "The member itself keeps its own settings: restart it with the new addresses.",
    )
    return Plan(before, before, checks, points)


def plan_move(health: Health, row: MemberHealth) -> Plan:
    """Preview transferring the leadership to the member in `row`."""
    before = quorum_of(health.rows)
    member = row.member
    leader = health.leader
    checks = (
        *_check_leader(health),
        Check("is-not-leader", not row.is_leader, f"{member.label} is already the leader"),
        Check("is-voter", not member.is_learner, f"{member.label} is a learner"),
        _check_usable(row),
        Check("caught-up", row.state is not State.BEHIND, f"{member.label} is behind"),
    )
    effect = "wait" if leader and leader.runs_keydeck else "may fail"
    points = (
        f"{leader.label if leader else 'The leader'} transfers the leadership. That usually "
        f"takes less than a second. Meanwhile, writes {effect}.",
        "The TTLs of all leases are reset.",
    )
    return Plan(before, before, checks, points)


def _check_leader(health: Health) -> list[Check]:
    """Check that there is a leader and that it responds. The second check is only advice, because
    other members may reach a leader that the console can't."""
    leader = health.leader
    checks = [Check("has-leader", leader is not None, "There is no leader")]
    if leader is not None and leader.status is None:
        text = (
            f"{leader.label} is the leader but isn't responding. If it is down, a new leader "
            "is elected within seconds; requests sent before then may be lost"
        )
        checks.append(Check("leader-is-up", False, text, is_required=False))
    return checks


def _check_usable(row: MemberHealth) -> Check:
    problem = "is cut off from the leader" if row.is_cut_off else f"is {row.state}"
    if row.is_stalled:
        problem = "has stalled"
    text = f"{row.member.label} {problem}"
    return Check("is-up", row.is_usable, text)


def _check_quorum(quorum: Quorum) -> Check:
    return Check("has-quorum", quorum.survives >= 0, _no_quorum_text(quorum))


def _no_quorum_text(count: Quorum) -> str:
    return (
        f"Only {count.up} of {count.voters} voters are known to be "
        f"running; {count.needed} are required"
    )


def _synced_percent(health: Health, row: MemberHealth) -> int:
    newest_index = max(
        (other.member.status.raft_index for other in health.rows if other.member.status), default=0
    )
    if row.member.status is None or not newest_index:
        return 0
    return 100 * row.member.status.raft_index // newest_index


def _size_advice(voters: int) -> list[str]:
    if voters % 2 == 0:
        return [
            f"{voters} voters tolerate no more failures than {voters - 1} do, and every write "
            "waits for one more member."
        ]
    if voters > VOTERS_USUAL_MAX:
        return [f"{voters} voters are more than most clusters need, and slow down writes."]
    return []
