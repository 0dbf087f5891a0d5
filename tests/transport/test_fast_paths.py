"""Calls that fit into single frames give the same results as those that don't."""

from __future__ import annotations

import random

import pytest

from kvserver.transport.http2 import frames, unary_call
from kvserver.transport.http2.frame_writer import FrameWriter
from tests.transport.running import H2Client, message, running, wait_for

pytestmark = pytest.mark.integration

SIZES = (0, 1, 250, 251, 300, 16_378, 16_379, 16_380, 30_000)
"""Message sizes around the limits of one length byte and of one frame."""
REQUEST_BYTES_MAX = 16_378


def odd_request(rng: random.Random) -> bytes:
    """Return the DATA of a unary request, which may be damaged."""
    data = message(rng.randbytes(rng.choice(SIZES[:-2])), compressed=rng.random() < 0.1)
    return rng.choice([data, data, data, data[:-1], data[:3], data[:300] + message(b"")])


async def unary_results(seed: int) -> list[object]:
    rng = random.Random(seed)
    results: list[object] = []
    async with running() as run:
        method = run.server.context.methods["/pkg.Svc/Echo"]
        method.request_bytes_max = REQUEST_BYTES_MAX
        method.handler = lambda call, body: body[:5] + rng.randbytes(rng.choice(SIZES))
        client = await H2Client.connect(run.port)
        for _ in range(60):
            window = rng.choice([4000, 65_535])
            client.h2.update_settings({frames.SETTING_INITIAL_WINDOW_SIZE: window})
            if rng.random() < 0.1:
                client.h2.update_settings({frames.SETTING_HEADER_TABLE_SIZE: 0})
            stream_id = client.request(method.path, odd_request(rng))
            results.append(await client.answer(stream_id))
            client.events.clear()
        await client.close()
    counters = method.counters
    return [*results, counters.handled, counters.bytes_received, counters.bytes_sent]


@pytest.mark.parametrize("seed", range(2))
async def test_unary_call_in_single_frames_gets_the_same_response_as_on_the_general_path(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client is the `h2` library, which also rejects a frame that exceeds a window."""
    fast = await unary_results(seed)
    monkeypatch.setattr(unary_call, "is_one_message", lambda data, size_max: False)
    monkeypatch.setattr(FrameWriter, "emit_reply", lambda writer, stream, body: False)
    assert fast == await unary_results(seed)


@pytest.mark.parametrize("window", [4000, 65_535, 1_000_000])
async def test_stream_messages_arrive_in_order_whether_sent_at_once_in_groups_or_queued(
    window: int,
) -> None:
    rng = random.Random(window)
    async with running() as run:
        client = await H2Client.connect(run.port)
        client.h2.update_settings({frames.SETTING_INITIAL_WINDOW_SIZE: window})
        stream_id = client.request("/pkg.Svc/Silent", end=False)
        await wait_for(run.service.arrived)
        (stream,) = run.service.streams
        sent: list[bytes] = []
        for _ in range(60):
            bodies = [
                rng.randbytes(rng.choice([*SIZES, 9, 9, 9])) for _ in range(rng.randint(1, 3))
            ]
            way = rng.choice(["send", "send_many", "send_parts"])
            if way == "send_many":
                stream.send_many(bodies)
                sent += bodies
            else:
                sent.append(b"".join(bodies))
                getattr(stream, way)(sent[-1] if way == "send" else bodies)
            if rng.random() < 0.5:
                size = sum(len(body) + 5 for body in sent)
                await client.until(lambda _, size=size: len(client.data(stream_id)) >= size)
        run.service.release.set()
        fields, data = await client.answer(stream_id)
        assert (fields["grpc-status"], data) == ("0", b"".join(map(message, sent)))
        counters = stream.method.counters
        assert (counters.messages_sent, counters.bytes_sent) == (len(sent), sum(map(len, sent)))
        await client.close()
