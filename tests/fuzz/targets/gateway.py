"""Fuzzes the JSON bodies of every gateway path."""

from __future__ import annotations

from pathlib import Path

from google.protobuf.json_format import MessageToDict
from google.protobuf.message_factory import GetMessageClass

from kvserver.http.gateway.bindings import PATHS
from tests.fuzz import api
from tests.fuzz.choices import Choices
from tests.fuzz.loop import until
from tests.fuzz.member import http_request, running


def body(choose: Choices, method: str) -> bytes:
    kind = api.METHODS[f"/{method}"].input_type
    message = GetMessageClass(kind).FromString(choose.message(kind, api.KNOWN, is_valid=True))
    fields = MessageToDict(message, preserving_proto_field_name=choose.one_in(2))
    text = choose.json(fields)
    if method.endswith("Txn") and choose.one_in(4):
        depth = choose.one_of((1, 49, 50, 200, 2000))
        text = '{"success":[{"request_txn":' * depth + text + "}]}" * depth
    return choose.damaged(text.encode(), 8)


async def run(choose: Choices, directory: Path) -> None:
    async with running(directory) as member:
        await api.fill(member)
        for _ in choose.up_to(60):
            path = choose.one_of(("kv/txn", "watch") if choose.one_in(4) else list(PATHS))
            content = b"".join(body(choose, PATHS[path]) for _ in range(1 + choose.one_in(4)))
            name = choose.one_of(("Grpc-Metadata-Hasleader", "Authorization", "Grpc-Timeout"))
            headers = {name: choose.text("true", "1S")} if choose.one_in(6) else {}
            wire = member.connect()
            wire.send(*choose.pieces(http_request("POST", f"/v3/{path}", headers, content)))
            await until(lambda: wire.output, 0.02)  # noqa: B023
