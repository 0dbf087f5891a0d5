"""Sends the requests of one seed to a mixed cluster, and compares the members."""

from __future__ import annotations

import contextlib
import random
from collections import Counter, deque
from pathlib import Path
from typing import Any

from kvserver.proto import rpc_pb2 as rpc
from tests.support.access.session import Refusal
from tests.support.differential.cluster import Member, mixed_cluster
from tests.support.differential.requests import (
    ROLES,
    USERS,
    Requests,
    breaks_etcd,
    decoded,
    is_outdated,
    needs_newer_checks,
)
from tests.support.members.servers import wait_until
from tests.support.programs.etcd_binaries import EtcdRelease

REQUESTS_PER_COMPARISON = 100
PROBES = 20
"""The number of reads with which each comparison tests the users' permissions."""
SETTLE_SECONDS_MAX = 20.0
"""How long the members may take to become equal: a lease may be expiring, or etcd may still be
compacting."""
PEER_URLS = ("https://127.0.0.1:1", "https://127.0.0.1:2", "https://[::1]:1", "unix://nowhere:1")
ODD_PEER_URLS = (
    "https://127.0.0.1:3/", "https://127.0.0.1", " https://127.0.0.1:3", "https://127.0.0.1:3\n",
    "https://%@127.0.0.1:3", "https://127.0.0.1:3#%", "HTTPS://127.0.0.1:3", "unix://%", "",
)  # fmt: skip
UNPARSABLE = "grpc: error unmarshalling request"


def run(directory: Path, release: EtcdRelease, seed: int, count: int) -> Counter[str]:
    """Send `count` requests and return how often each outcome occurred. Raises `AssertionError`."""
    with mixed_cluster(directory, release) as members:
        state = Run(members, release, random.Random(seed))
        try:
            state.go(count)
        except (AssertionError, Refusal) as error:
            history = "\n".join(state.history)
            raise AssertionError(f"the last requests were:\n{history}\n\n{error}") from error
        return state.outcomes


class Run:
    def __init__(self, members: list[Member], release: EtcdRelease, rng: random.Random) -> None:
        self.members, self.etcd, self.keydecks = members, members[0], members[1:]
        self.version = tuple(map(int, release.version.split(".")))
        self.rng = rng
        self.requests = Requests(rng)
        self.tokens: dict[str, str] = {}
        self.outcomes: Counter[str] = Counter()
        self.history: deque[str] = deque(maxlen=REQUESTS_PER_COMPARISON + 20)

    def go(self, count: int) -> None:
        for _ in range(0, count, REQUESTS_PER_COMPARISON):
            self.repair()
            self.log_in()
            for _ in range(REQUESTS_PER_COMPARISON):
                self.send_one()
            self.change_learner()
            self.compare()
            self.probe_permissions()
        self.keydecks[0].restart()
        self.compare()

    def send(self, member: Member, name: str, body: bytes, user: str, token: str = "") -> str:
        """Send a request and return "ok" or the error message."""
        try:
            member.send(name, body, "nobody" if token else user, token)
            outcome = "ok"
            self.requests.revision = max(self.requests.revision, member.revision)
        except Refusal as refusal:
            outcome = refusal.text.removeprefix("etcdserver: ")
        self.history.append(f"{user} to {member.name}: {name} {body[-150:]!r} -> {outcome[:80]}")
        self.outcomes[outcome] += 1
        for other in self.members:
            other.check_running()
        return outcome

    def send_one(self) -> None:
        rng = self.rng
        name, body = self.requests.next()
        is_for_root = name.startswith(("Auth/", "Maintenance/", "KV/Compact"))
        user = rng.choice(("root",) * (20 if is_for_root else 2) + USERS * 2 + ("nobody",))
        token = self.tokens.get(user, "") if rng.random() < 0.3 else ""
        member, keydeck = rng.choice([self.etcd, *self.members]), rng.choice(self.keydecks)
        request = decoded(name, body)
        if is_outdated(self.version) and needs_newer_checks(request):
            if self.etcd.ask("Maintenance/Alarm").alarms:
                return
            user, token = "root", ""
        if self.version < (3, 5) and name == "Auth/RoleGrantPermission" and self._is_full(request):
            return
        if breaks_etcd(request, self.version):
            member = keydeck
        outcome = self.send(member, name, body, user, token)
        if outcome.startswith(UNPARSABLE) and member is self.etcd and self.version >= (3, 7):
            self.send(
                keydeck, name, body, "root"
            )  # if it accepts it, etcd must be able to apply it

    def _is_full(self, grant: Any) -> bool:
        """Whether the role must get no more permissions, because etcd 3.4.23 sorts the permissions
        of larger roles differently (spec/auth.md §4)."""
        try:
            return (
                grant is not None and len(self.etcd.ask("Auth/RoleGet", role=grant.name).perm) > 5
            )
        except Refusal:
            return False

    def repair(self) -> None:
        """Undo changes that would cause most later requests to be denied."""
        root = self.etcd.ask
        for alarm in root("Maintenance/Alarm").alarms:
            action = rpc.AlarmRequest.DEACTIVATE
            root("Maintenance/Alarm", action=action, memberID=alarm.memberID, alarm=alarm.alarm)
        steps: list[tuple[str, dict[str, Any]]] = [("RoleAdd", {"name": role}) for role in ROLES]
        for user in USERS:
            steps.append(("UserAdd", {"name": user, "password": "p"}))
            steps.append(("UserChangePassword", {"name": user, "password": "p"}))
            steps.append(("UserGrantRole", {"user": user, "role": self.rng.choice(ROLES)}))
            steps.append(("UserRevokeRole", {"name": user, "role": "root"}))
        for name, fields in steps:
            with contextlib.suppress(Refusal):
                self.rng.choice(self.members).ask(f"Auth/{name}", **fields)

    def log_in(self) -> None:
        """Log in on one member and check that the token is valid on all members."""
        for user in USERS:
            issuer = self.rng.choice(self.members)
            try:
                token = issuer.ask("Auth/Authenticate", name=user, password="p").token
            except Refusal as refusal:
                assert "no password user" in refusal.text or self.version < (3, 5), refusal
                continue
            self.tokens[user] = token
            body = rpc.RangeRequest(key=b"a").SerializeToString()
            for member in self.members:
                outcome = self.send(member, "KV/Range", body, user, token)
                assert outcome != "invalid auth token", f"the token was from {issuer.name}"

    def change_learner(self) -> None:
        """Add, update or remove a learner that never starts."""
        rng = self.rng
        member, choice = rng.choice(self.members), rng.random()
        url = rng.choice(PEER_URLS if member is self.etcd else PEER_URLS + ODD_PEER_URLS)
        added = [
            member.ID for member in self.etcd.ask("Cluster/MemberList").members if not member.name
        ]
        request: Any = rpc.MemberAddRequest(peerURLs=[url], isLearner=True)
        if added and choice < 0.3:
            request = rpc.MemberRemoveRequest(ID=added[0])
        elif added:
            request = rpc.MemberUpdateRequest(ID=added[0], peerURLs=[url])
            member = self.keydecks[0] if is_outdated(self.version) else member
        name = "Cluster/" + type(request).__name__.removesuffix("Request")
        self.send(member, name, request.SerializeToString(), "root")

    def compare(self) -> None:
        differences: list[str] = []

        def are_equal() -> bool:
            expected, *states = (member.state() for member in self.members)
            differences[:] = [
                f"{part}\n  etcd: {_line(expected.get(part))}\n"
                f"  {member.name}: {_line(state.get(part))}"
                for member, state in zip(self.keydecks, states, strict=True)
                for part in expected
                if expected.get(part) != state.get(part)
            ]
            return not differences

        try:
            wait_until(are_equal, SETTLE_SECONDS_MAX, "the members are equal", 0.5)
        except AssertionError as error:
            raise AssertionError("\n".join([str(error), *differences])) from None

    def probe_permissions(self) -> None:
        for _ in range(PROBES):
            drawn, user = self.requests.message("KV/Range"), self.rng.choice(USERS)
            read = rpc.RangeRequest(key=drawn.key, range_end=drawn.range_end, serializable=True)
            body = read.SerializeToString()
            outcomes = {self.send(member, "KV/Range", body, user) for member in self.members[:2]}
            assert len(outcomes) == 1, "the members judge a read differently"


def _line(value: object) -> str:
    return " ".join(str(value).split())[:1500]
