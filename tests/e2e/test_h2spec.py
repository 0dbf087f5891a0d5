"""The client port passes h2spec, a conformance suite for HTTP/2 servers."""

from __future__ import annotations

import asyncio
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.members.in_process import running
from tests.support.programs.tools import h2spec_program

SUITES = ("generic", "http2", "hpack")
NEEDS_BODY = "It expects a body, but a gRPC server refuses h2spec's request with headers only."
TOO_LATE = (
    "The request isn't gRPC, so its stream is reset before the faulty frame arrives. "
    "Later frames of such a stream must be ignored (RFC 9113 §5.1)."
)
WRONG_WITHOUT_TLS = {
    "generic/2/2": NEEDS_BODY,
    "generic/2/3": NEEDS_BODY,
    "http2/3.5/2": "The port also serves HTTP/1.1, so it sends status 400 before it closes.",
    "http2/6.9/2": TOO_LATE,
    "http2/6.9.1/3": TOO_LATE,
    "http2/8.1/1": TOO_LATE,
    "http2/8.1.2.1/3": TOO_LATE,
    "http2/8.1.2.6/1": TOO_LATE,
    "http2/8.1.2.6/2": TOO_LATE,
}
"""The cases that don't apply to a port without TLS, where HTTP/2 is only for gRPC, as in etcd."""
NEEDS_OPEN_STREAMS = "http2/5.1.2/1"
"""Without TLS, h2spec's requests end at once, so they never reach the limit on open streams."""


def h2spec(*arguments: str) -> str:
    command = [str(h2spec_program()), *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def cases() -> Iterator[str]:
    """Yield the names of all cases, such as "http2/6.9/2"."""
    for suite in SUITES:
        section = ""
        for number, mark in re.findall(r"(?m)^ +([\d.]+)([.:]) ", h2spec("--dryrun", suite)):
            if mark == ".":
                section = number
            else:
                yield f"{suite}/{section}/{number}"


@pytest.mark.parametrize("scheme", ["https", "http"])
async def test_client_port_passes_h2spec(tmp_path: Path, scheme: str) -> None:
    chosen = set(cases())
    flags = ["--timeout=30"]
    if scheme == "https":
        flags += ["--tls", "--insecure"]
    else:
        chosen -= {*WRONG_WITHOUT_TLS, NEEDS_OPEN_STREAMS}
    urls = (f"{scheme}://127.0.0.1:0",)
    async with running(
        tmp_path, listen_client_urls=urls, auto_tls=True, max_concurrent_streams=100
    ) as member:
        port = member.address.rpartition(":")[2]
        report = await asyncio.to_thread(h2spec, f"--port={port}", *flags, *chosen)
    assert re.search(rf"\n{len(chosen)} tests, .* 0 failed", report), report.split("Failures:")[-1]
