"""Runs `kvserver gateway` and `kvserver grpc-proxy` as processes."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import grpc

from kvserver.testing.ports import free_port


@dataclass
class Proxy:
    process: subprocess.Popen[bytes]
    port: int
    channel: grpc.Channel
    log: list[bytes]
    """The lines that the proxy has logged so far."""


@contextmanager
def running_proxy(kind: str, endpoints: Sequence[str], *flags: str) -> Iterator[Proxy]:
    port = free_port()
    command = [sys.executable, "-m", "kvserver", kind, "start", f"--listen-addr=127.0.0.1:{port}"]
    command += [f"--endpoints={','.join(endpoints)}", *flags]
    with subprocess.Popen(command, stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        log: list[bytes] = []
        reading = threading.Thread(target=log.extend, args=(process.stderr,), daemon=True)
        try:
            for line in process.stderr:
                log.append(line)
                if b"ready to proxy" in line or b"started gRPC proxy" in line:
                    break
            else:
                raise AssertionError(b"".join(log))
            reading.start()
            with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
                yield Proxy(process, port, channel, log)
        finally:
            process.terminate()
            if reading.is_alive():
                reading.join()
    assert not any(b"Traceback" in line for line in log), b"".join(log).decode()
