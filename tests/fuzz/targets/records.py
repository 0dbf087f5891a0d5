"""Fuzzes stored records: a database with unusual records is restored, read, changed and compacted.

The restore or the start may refuse the database. A member that has started must keep running.
"""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

from kvserver.errors import KeydeckError
from kvserver.proto import rpc_pb2 as rpc
from kvserver.storage.bbolt.bump import FixedBump
from kvserver.storage.bbolt.restore import NewCluster, restore
from kvserver.storage.datadir import DataDir
from kvserver.storage.filesystem import RealFileSystem
from tests.fuzz import api, files
from tests.fuzz.choices import Choices
from tests.fuzz.member import OWN_URL, running


async def run(choose: Choices, directory: Path) -> None:
    file, data = directory / "snapshot", directory / "data"
    file.write_bytes(files.with_digest(files.image(files.tables(choose))))
    cluster = NewCluster("m0", {"m0": (OWN_URL,)}, "token")
    bump = FixedBump(1000) if choose.one_in(3) else None
    async with AsyncExitStack() as stack:
        try:
            restore(
                RealFileSystem(syncs=False), str(file), DataDir.at(str(data)), cluster, bump=bump
            )
            member = await stack.enter_async_context(running(data))
        except KeydeckError:
            return
        await api.read_everything(member)
        for _ in choose.up_to(12):
            path = choose.one_of(api.COMMON)
            body = api.request(choose, api.METHODS[path].input_type, api.KNOWN, is_valid=True)
            await member.call(path, body, seconds=0.02)
        for name, request in (
            ("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=1)),
            ("KV/Put", rpc.PutRequest(key=b"a", prev_kv=True, ignore_value=True)),
            ("KV/DeleteRange", rpc.DeleteRangeRequest(**api.EVERYTHING, prev_kv=True)),
            ("KV/Compact", rpc.CompactionRequest(revision=member.core.state.store.revision)),
        ):
            await member.call(f"/etcdserverpb.{name}", request)
        await api.read_everything(member)
