"""Fuzzes the gRPC requests of every service. Replaying the log must lead to the same state."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path
from typing import Any

from kvserver.storage.backend import tables
from kvserver.storage.mvcc.range_cursor import read_range
from tests.fuzz import api
from tests.fuzz.choices import Choices
from tests.fuzz.member import Member, running

COMPARED = (tables.LEASE, tables.ALARM, tables.AUTH, tables.AUTH_USERS, tables.AUTH_ROLES)


async def run(choose: Choices, directory: Path) -> None:
    level = choose.one_of(("info", "debug"))
    async with running(directory, log_level=level, max_txn_ops=500) as member:
        await api.fill(member)
        if choose.one_in(3):
            await member.ask("Auth/AuthEnable")
        for _ in choose.up_to(60):
            if choose.one_in(30):
                await asyncio.sleep(3)  # short leases expire
            if choose.one_in(6):
                await api.log_in(member, choose.one_of(("root", "user", "nobody")))
            path, known = api.choose_method(choose), api.known_values(member)
            method = api.METHODS[path]
            count = 1 + choose.below(4) if method.client_streaming else 1
            bodies = [api.request(choose, method.input_type, known) for _ in range(count)]
            if choose.one_in(20):
                bodies = [api.inflated(choose, bodies[0])] * (1 + 31 * method.client_streaming)
            await member.call(path, *bodies, seconds=0.02)
        expected, applied = state(member), member.node.applied_index
    (directory / "member/snap/db").unlink()
    shutil.rmtree(directory / "member/authors")
    async with running(directory) as follower:
        if member.node.applied_index == applied:  # else a lease has expired meanwhile
            assert state(follower) == expected, "the log leads to another state"


def state(member: Member) -> dict[str, Any]:
    store, backend = member.core.state.store, member.core.storage.backend
    everything = api.rpc.RangeRequest(**api.EVERYTHING)
    rows = {table: list(backend.items(table)) for table in COMPARED}
    return {"revision": store.revision, "keys": read_range(store, everything), **rows}
