"""Finds steps that an administrator has forgotten, in a cluster that works for now.

Examples are a learner that was never promoted, a leftover --force-new-cluster, and an outdated URL
in the member list. Such states are normal while a change is under way. So only `kvctl doctor`
reports them: the console raises no alerts, and the operator ignores them."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from urllib.parse import urlsplit

from kvserver.admin.health.facts import Member
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.metrics import Metrics
from kvserver.admin.health.model import Finding, Health, Severity
from kvserver.client.member_urls import LOCAL_HOSTS
from kvserver.platform.url_resolution import is_on_network, resolve_host, resolved_url

FORCED = "keydeck_force_new_cluster_enabled"
PEER_URL = "keydeck_advertised_peer_url"
DEFAULT_PEER_URL = "http://localhost:2380"
CLIENT_URL_ADVICE = "Restart it with its own address and scheme in --advertise-client-urls."


def check_learners(health: Health) -> Iterator[Finding]:
    """Report learners that are ready to be promoted."""
    for row in health.rows:
        member = row.member
        if member.is_learner and row.is_dependable and not member.promotion_obstacle:
            yield Finding(
                FindingId.LEARNER_NOT_PROMOTED,
                Severity.WARN,
                "Learner not promoted",
                f"{member.label} has caught up, but is still a learner and doesn't vote.",
                "Promote it, so that it can stand in for a member that fails. If `keydeck join` "
                "was interrupted, run that command again instead.",
                f"kvctl member promote {member.hex_id}",
                (member,),
            )


def check_flags(member: Member, metrics: Metrics, member_count: int) -> Iterator[Finding]:
    """Report the flags of a Keydeck member that contradict the member list."""
    if metrics.total(FORCED) and member_count > 1:
        yield Finding(
            FindingId.FORCE_NEW_CLUSTER,
            Severity.WARN,
            "Forgotten --force-new-cluster",
            f"{member.label} runs with --force-new-cluster, so its next start will fail.",
            "Restart it without this flag.",
            members=(member,),
        )
    # A member that has data doesn't need --initial-advertise-peer-urls, so the flag's default isn't
    # a mistake. Neither is a local URL of a member without peers.
    given = [labels["url"] for labels, _ in metrics.values(PEER_URL)]
    matters = any(map(_is_remote, given)) or (member_count > 1 and given != [DEFAULT_PEER_URL])
    if given and matters and not _have_common_url(given, member.peer_urls):
        urls = ",".join(given)
        yield _wrong_peer_url(member, f"it was started with {urls}", shlex.quote(urls))


def check_urls(members: Sequence[Member]) -> Iterator[Finding]:
    """Report URLs in the member list that can't lead to their member, or that should use
    https://."""
    for member in members:
        others = [other for other in members if other is not member]
        problem = _peer_url_problem(member, others) if member.peer_urls else ""
        if problem:
            yield _wrong_peer_url(member, problem)
        problem = _client_url_problem(member, others) if member.endpoints else ""
        if problem:
            yield Finding(
                FindingId.WRONG_CLIENT_URL,
                Severity.WARN,
                "Wrong client URL",
                f"{member.label} has the client URL {', '.join(member.endpoints)}, but {problem}.",
                CLIENT_URL_ADVICE,
                members=(member,),
            )


def _peer_url_problem(member: Member, others: Sequence[Member]) -> str:
    other_urls = [url for other in others for url in other.peer_urls]
    if any(map(_is_remote, other_urls)) and not any(map(_is_remote, member.peer_urls)):
        return "other machines can't reach it there"
    plain = [url for url in member.peer_urls if url.startswith("http://")]
    if plain and "peer-cert-file" in member.certificate_ends:
        return "it has a peer certificate, which needs https://"
    if plain and any(url.startswith("https://") for url in other_urls):
        return "other members use https://"
    if any(map(_is_remote, plain)) and member.reached_at.startswith("https://"):
        return "its clients use TLS, and this port gives the same access without TLS"
    return ""


def _client_url_problem(member: Member, others: Sequence[Member]) -> str:
    other_urls = {url for other in others for url in other.endpoints if url.startswith("http")}
    if other_urls.issuperset(member.endpoints):  # a load balancer may be an additional URL
        return "another member has the same URL"
    if any(map(_is_remote, other_urls)) and not any(map(_is_remote, member.endpoints)):
        return "other machines can't reach it there"
    without_tls = member.reached_at.replace("https://", "http://")
    if without_tls in member.endpoints and member.reached_at not in member.endpoints:
        return "it serves https:// there"
    return ""


def _wrong_peer_url(member: Member, problem: str, url: str = "URL") -> Finding:
    return Finding(
        FindingId.WRONG_PEER_URL,
        Severity.WARN,
        "Wrong peer URL",
        f"{member.label} has the peer URL {', '.join(member.peer_urls)}, but {problem}.",
        "Check its --listen-peer-urls and --initial-advertise-peer-urls. Flags don't change the "
        "member list. If the list is outdated, run "
        f"`kvctl member update {member.hex_id} --peer-urls {url}`.",
        members=(member,),
    )


def _have_common_url(first: Sequence[str], second: Sequence[str]) -> bool:
    if set(first).intersection(second):
        return True
    resolved = {resolved_url(url, resolve_host) for url in first}
    return any(resolved_url(url, resolve_host) in resolved for url in second)


def _is_remote(url: str) -> bool:
    """Whether `url` names a host that other machines can address, unlike localhost or 0.0.0.0."""
    return is_on_network(url) and urlsplit(url).hostname not in LOCAL_HOSTS
