"""Fuzzes the files of the author log. They are never synced, so a crash can leave anything in them,
and that must not keep a member from starting or writing."""

from __future__ import annotations

from pathlib import Path

from kvserver.proto import changes_pb2
from kvserver.proto import rpc_pb2 as rpc
from tests.fuzz.choices import Choices
from tests.fuzz.member import running


async def run(choose: Choices, directory: Path) -> None:
    for _ in range(2):
        async with running(directory) as member:
            for _ in range(3):
                await member.ask("KV/Put", rpc.PutRequest(key=b"a"))
    for path in sorted((directory / "member/authors").iterdir()):
        content = choose.damaged(path.read_bytes(), 2)
        if path.suffix == ".json" and choose.one_in(2):
            lines = [choose.json(["address", "user", "Put"], 4) + "\n" for _ in choose.up_to(3)]
            content = "".join(lines).encode()
        path.write_bytes(content)
        if choose.one_in(8):
            path.rename(path.with_name(choose.one_of(("a", "-1", "9" * 30, "²")) + path.suffix))
    async with running(directory) as member:
        for _ in range(2):
            request = changes_pb2.AuthorsRequest(revisions=range(-1, 12))
            await member.call("/keydeckpb.Changes/Authors", request)
            await member.ask("KV/Put", rpc.PutRequest(key=b"a"))
