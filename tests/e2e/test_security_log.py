"""A member's log names the user and the address of failed logins and denied requests."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import count
from typing import Any

import pytest

from kvserver.admin.access.logins import has_password, login_error
from kvserver.auth.identity import PROBE_PASSWORD
from kvserver.client import CallFailed, Client, Get
from kvserver.client.watch_stream import WatchStream, cancellation_error
from kvserver.observability.logs import WARNINGS_MAX
from kvserver.proto import rpc_pb2
from tests.support.members.servers import wait_until
from tests.support.members.teams import PASSWORD, SECONDS_MAX, Teams, shared_cluster
from tests.tools.cli.calling import call

LOGIN = "invalid authentication was requested"
DENIED = "denied a request"
NOT_APPLIED = "failed to apply request"
WRONG_PASSWORD = "auth: authentication failed, invalid user ID or password"
_numbers = count()


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with shared_cluster(tmp_path_factory.mktemp("security")) as teams:
        teams.root.put("/foreign", "", lease=teams.root.grant_lease(3600, lease=7).ID)
        yield teams


@pytest.fixture
def user(teams: Teams) -> str:
    """A new team's user, so that earlier tests haven't used up its limit of lines."""
    name = f"team{next(_numbers)}"
    teams.add(name)
    return name


@contextmanager
def logged(teams: Teams) -> Iterator[list[dict[str, Any]]]:
    """Yield a list that gets the security events of the block when the block has ended."""

    def mark() -> int:
        """Log a change of a role, and return the number of its line."""
        role = f"mark{next(_numbers)}"
        teams.root.add_role(role)

        def positions() -> list[int]:
            return [at for at, line in enumerate(teams.log()) if line.get("role-name") == role]

        wait_until(positions, SECONDS_MAX, "the role's line")
        return positions()[0]

    lines: list[dict[str, Any]] = []
    start = mark()
    yield lines
    end = mark()
    lines += [line for line in teams.log()[start:end] if "user" in line and "repeated" not in line]


def test_wrong_password_is_logged_with_etcds_messages(teams: Teams, user: str) -> None:
    with logged(teams) as lines:
        teams.post("auth/authenticate", name=user, password="hunter2")
    [line] = lines
    assert (line["msg"], line["user"], line["error"]) == (LOGIN, user, WRONG_PASSWORD)
    assert line["remote"].startswith("127.0.0.1:")
    assert user in [line["user-name"] for line in teams.log() if line["msg"] == "invalid password"]
    assert "hunter2" not in str(teams.log())


def watch_all_keys(client: Client) -> None:
    client.list_members()  # to sign in
    with closing(WatchStream(client.transport, seconds=SECONDS_MAX)) as stream:
        stream.create(rpc_pb2.WatchCreateRequest(key=b"\0", range_end=b"\0"))
        raise cancellation_error(next(iter(stream)), stream.endpoint)


REQUESTS: dict[str, tuple[Callable[[Client], object], str, str]] = {
    "put": (lambda client: client.put("/foreign", "hunter2"), NOT_APPLIED, "/foreign"),
    "add role": (lambda client: client.add_role("new"), NOT_APPLIED, "auth_role_add"),
    "get": (lambda client: client.get("/foreign"), DENIED, "/foreign"),
    "count": (lambda client: client.range("/f", "/g", count_only=True), DENIED, "/f"),
    "get all": (lambda client: client.range("\0", "\0"), DENIED, "Range"),
    "txn": (lambda client: client.txn(then=[Get("/foreign")]), DENIED, "/foreign"),
    "watch": (lambda client: next(iter(client.watch("/foreign"))), DENIED, "/foreign"),
    "watch all": (watch_all_keys, DENIED, "Watch"),
    "renew": (lambda client: client.renew_lease(7), DENIED, "LeaseKeepAlive"),
    "list users": (lambda client: client.list_users(), DENIED, "UserList"),
    "add user": (lambda client: client.add_user("new", "hunter2"), DENIED, "UserAdd"),
    "defragment": (lambda client: client.defragment(), DENIED, "Defragment"),
}
"""Requests that a team may not make, the message that is logged, and a text in its fields."""


@pytest.mark.parametrize("name", REQUESTS)
def test_denied_request_is_logged_once(teams: Teams, user: str, name: str) -> None:
    send, message, text = REQUESTS[name]
    with logged(teams) as lines, pytest.raises(CallFailed, match="permission denied"):
        send(teams.client(user))
    [line] = lines
    assert (line["msg"], line["user"], line["error"]) == (message, user, "auth: permission denied")
    assert line["remote"].startswith("127.0.0.1:")
    assert text in line["request"] + line.get("method", "")
    assert "hunter2" not in str(line)


def test_denials_at_the_gateway_are_logged(teams: Teams, user: str) -> None:
    teams.root.revoke_role(user, user)
    with logged(teams) as lines:
        teams.post("kv/range", key=b"/foreign")
        teams.post("lease/grant", user, TTL=60)
        teams.post("lock/lock", user, name=b"/foreign")
    assert [(line["msg"], line["user"]) for line in lines] == [
        (DENIED, ""),
        (DENIED, user),
        (DENIED, user),
    ]
    assert all(line["remote"].startswith("127.0.0.1:") for line in lines)


def test_flood_of_logins_is_limited_and_hides_no_other_user(teams: Teams, user: str) -> None:
    with logged(teams) as lines:
        for number in range(5 * WARNINGS_MAX):
            teams.post("auth/authenticate", name=f"{number}{'x' * 10_000}", password="")
        teams.post("auth/authenticate", name=user, password="")
    assert len(lines) <= 2 * WARNINGS_MAX + 1  # a new minute may have begun
    assert max(len(str(line)) for line in lines) < 1000
    assert lines[-1]["user"] == user


def test_only_root_can_test_for_a_password_without_a_line(teams: Teams, user: str) -> None:
    teams.root.add_user("certificate", None)
    with logged(teams) as lines:
        assert has_password(teams.root, user)
        assert not has_password(teams.root, "certificate")
    assert not lines
    with logged(teams) as lines:
        login_error(teams.client(user), "certificate", PROBE_PASSWORD)
        login_error(teams.root, user, "guess")
    assert [line["user"] for line in lines] == ["certificate", user]


def test_probes_and_ordinary_commands_log_no_denial(teams: Teams, user: str) -> None:
    flags = [f"--endpoints={teams.members[0].endpoint}", f"--user={user}:{PASSWORD}"]
    flags += ["--command-timeout=60s", "--dial-timeout=60s"]
    with logged(teams) as lines:
        # The newest change is outside the team's prefix, so `log` tries to watch all keys.
        teams.client(user).put(f"/{user}/a", "")
        teams.root.put("/newest", "")
        for command in (f"log --prefix /{user}/", "endpoint health"):
            assert call(*flags, *command.split()).code == 0
        assert "quorum" in call(*flags, "doctor").out.lower()
        with pytest.raises(CallFailed, match="permission denied"):  # as the client tests a member
            teams.client(user).range("/foreign", "/foreign\0", count_only=True)
        with pytest.raises(CallFailed, match="user name not found"):
            teams.root.get_user("missing")
    assert not lines


def test_health_check_without_credentials_logs_no_denial(teams: Teams) -> None:
    with logged(teams) as lines:
        call(f"--endpoints={teams.members[0].endpoint}", "endpoint", "health")
    assert not lines


@pytest.mark.parametrize("words", [("snapshot", "save", "all.db"), ("watch", "--prefix", "")])
def test_kvctl_reads_of_all_keys_are_logged(
    teams: Teams, user: str, words, tmp_path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)
    flags = [f"--endpoints={teams.members[0].endpoint}", f"--user={user}:{PASSWORD}"]
    flags += ["--command-timeout=60s", "--dial-timeout=60s"]
    with logged(teams) as lines:
        result = call(*flags, *words)
    assert "permission denied" in result.err + result.out
    assert {(line["msg"], line["user"]) for line in lines} == {(DENIED, user)}
