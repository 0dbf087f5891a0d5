"""Runs h2load (from Debian's `nghttp2-client`), if it is installed, to repeat a single request.

It needs a third of the Python generator's processor time per call, which on two cores leaves
more for a server with threads. It doesn't check the gRPC status, so the received bytes are
counted: every response must be as long as one that was checked.
"""

from __future__ import annotations

import re
import resource
import shutil
import struct
import subprocess
import tempfile

from bench.connection import Address
from bench.load import Result

RUN_SECONDS_MAX = 300

_FINISHED = re.compile(r"finished in ([\d.]+)(us|ms|s),")
_REQUESTS = re.compile(r"requests: (\d+) total, .* (\d+) succeeded, (\d+) failed")
_DATA = re.compile(r"\((\d+)\) data")
_UNIT_SECONDS = {"us": 1e-6, "ms": 1e-3, "s": 1.0}


class H2loadFailed(AssertionError):
    """Some calls failed, or h2load's report can't be parsed."""


def is_installed() -> bool:
    return shutil.which("h2load") is not None


def run_fixed(
    address: Address, path: str, body: bytes, calls: int, *, connections: int, streams: int
) -> Result:
    """Repeat a unary request `calls` times, with `streams` outstanding on each connection."""
    with tempfile.NamedTemporaryFile(suffix=".grpc") as file:
        file.write(b"\0" + struct.pack(">I", len(body)) + body)
        file.flush()
        command = ["h2load", "-t1", f"-c{connections}", f"-m{streams}", f"-n{calls}"]
        command += ["-d", file.name, "-H", "content-type: application/grpc", "-H", "te: trailers"]
        if address.token:
            command += ["-H", f"token: {address.token}"]
        scheme = "https" if address.tls else "http"
        command.append(f"{scheme}://{address.host}:{address.port}{path}")
        before = _children_seconds()
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=RUN_SECONDS_MAX, check=True
        )
        cpu_seconds = _children_seconds() - before
    return read_report(done.stdout, calls, cpu_seconds)


def read_report(report: str, calls: int, cpu_seconds: float) -> Result:
    finished, requests, data = (pattern.search(report) for pattern in (_FINISHED, _REQUESTS, _DATA))
    if finished is None or requests is None or data is None:
        raise H2loadFailed(f"no report in the output of h2load: {report[-500:]!r}")
    if int(requests[2]) != calls:
        raise H2loadFailed(f"{requests[0]}, where {calls} should have succeeded")
    seconds = float(finished[1]) * _UNIT_SECONDS[finished[2]]
    return Result(calls, seconds, cpu_seconds / seconds, int(data[1]))


def _children_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
