"""Creates free pages in the database of a member."""

from __future__ import annotations

from kvserver.admin.fan_out import fan_out
from kvserver.client import Client
from kvserver.proto import rpc_pb2
from tests.console.support.store import Store
from tests.support.members.servers import ServerProcess, wait_until


def fill_and_free(store: Store) -> None:
    """Create free pages in the database (spec/maintenance.md case 14)."""
    for i in range(60):
        store.put(b"/fill/%d" % i, bytes(16_000))
    for i in range(60):
        revision = store.delete(b"/fill/%d" % i)
    store.client.compact(revision, physical=True)
    for i in range(3):  # pages count as free only after later commits
        store.put(b"/fill/after", b"%d" % i)


def wait_until_free(client: Client, servers: list[ServerProcess]) -> None:
    """Wait until every member reports the free pages. Followers compact later than the leader."""

    def is_free() -> bool:
        Store(client).put(b"/fill/after", b"again")  # pages count as free after a later commit
        answers = fan_out(
            client,
            [server.client_endpoint for server in servers],
            lambda s: s.maintenance.Status,
            rpc_pb2.StatusRequest(),
            5,
        )
        statuses = [answer.response for answer in answers]
        return all(status and status.dbSizeInUse < status.dbSize // 2 for status in statuses)

    wait_until(is_free, 60, "every member has free pages")
