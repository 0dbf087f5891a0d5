"""The `kvserver` command: parses the flags and runs one member until it gets a signal.

If the member needs the data of the others, the command prepares that (`recovery/repair.py`) and
restarts the process. It also restarts it after a pause (`pause.py`).

See spec/config.md §1 and §7 for the flags and signals."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Coroutine
from contextlib import closing, suppress
from typing import Any, NoReturn

import google_crc32c
import uvloop

from kvserver import guides
from kvserver.app.convert import NotConverted
from kvserver.app.listeners import Listeners
from kvserver.app.pause import Paused, wait_for_earlier_cluster
from kvserver.app.recovery.remedy import choose_remedy
from kvserver.app.recovery.repair import DAMAGE, SelfRepair
from kvserver.app.server import MemberServer
from kvserver.config import Config, load
from kvserver.errors import DamagedData, FatalError, KeydeckError
from kvserver.http.repair_app import RepairApp, RepairProgress
from kvserver.limits import GIL_SWITCH_SECONDS
from kvserver.observability.logs import Logger
from kvserver.platform import system
from kvserver.platform.clock import SystemClock
from kvserver.platform.memory import keep_freed_memory
from kvserver.raft.errors import OutdatedCopy
from kvserver.rafthttp.admission.newcomer import Refill
from kvserver.rafthttp.http_client import HttpClient
from kvserver.storage.datadir import DISK_FULL, DataDir, make_room, prepare
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.member_record import read_record
from kvserver.storage.wal.segment import has_segments
from kvserver.tls.settings import TlsError

EXIT_FAILED = 1
IGNORED_SIGNALS = (
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGALRM,
    signal.SIGVTALRM,
    signal.SIGPROF,
    signal.SIGIO,
    *system.POWER_SIGNALS,
    signal.SIGXCPU,
)
"""Signals that are ignored as in etcd, because scripts such as log rotation may send them."""
GUIDES = {
    TlsError: "tls#start-the-members",
    NotConverted: "migration#if-the-conversion-is-refused",
    FatalError: "recovery#a-member-doesnt-start",
}
"""The section of the documentation that is logged with a fatal error. The first match counts."""
SLOW_CHECKSUMS = (
    "kvserver: the package google-crc32c lacks its C extension, so checksums would be a thousand "
    "times slower. Use a Linux with glibc, such as Debian. Or install a C compiler and the library "
    "crc32c (on Alpine: apk add build-base crc32c-dev), and then run: "
    "pip install --force-reinstall --no-cache-dir google-crc32c"
)


def main() -> None:
    """Run the command. Exits with 1 on failure and 2 for invalid flags; see also `exit_process`."""
    for number in IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    if not __debug__:
        sys.exit("kvserver: the server needs assertions; start it without python -O")
    config, log = load(sys.argv[1:], os.environ)
    with closing(log):
        code = _run_member(config, log)
    if code is None:
        restart_process()  # frees all memory and files of the damaged member
    exit_process(code)


def _run_member(config: Config, log: Logger) -> int | None:
    """Prepare the process, run `serve`, and return its result."""
    # The test fixtures pass --unsafe-no-fsync, and have little data.
    if google_crc32c.implementation != "c" and not config.unsafe_no_fsync:
        sys.exit(SLOW_CHECKSUMS)
    keep_freed_memory()
    sys.setswitchinterval(GIL_SWITCH_SECONDS)
    try:
        config = with_discovered_members(config, log)
    except (KeydeckError, OSError) as error:
        log.fatal("discovery failed", error=str(error))
        return EXIT_FAILED
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(serve(config, log))


def restart_process() -> NoReturn:
    """Replace this process by a new one with the same ID and arguments."""
    # Keep the new process from inheriting open files, except stdin, stdout and stderr. LMDB opens
    # its file as inheritable.
    for name in os.listdir(system.OPEN_FILES_DIRECTORY):
        if int(name) > 2:
            with suppress(OSError):  # the descriptor that `listdir` used is closed by now
                os.set_inheritable(int(name), False)
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


def exit_process(code: int) -> NoReturn:
    """End the process with the exit code `code`. A negative code ends it with the signal `-code`
    instead, so that a shell or systemd sees the reason. PID 1 can't be ended that way, and exits
    with 0."""
    if code < 0 and os.getpid() != 1:
        signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    sys.exit(max(code, 0))


def with_discovered_members(config: Config, log: Logger) -> Config:
    """Return the configuration with the initial members found by DNS or a discovery cluster. A
    member that has data skips discovery (spec/cluster.md §8)."""
    if not (config.discovery_srv or config.discovery_endpoints):
        return config
    fs = RealFileSystem()
    layout = DataDir.at(config.data_dir, config.wal_dir)
    if has_segments(fs, layout.wal) or read_record(fs, layout.member):
        log.info("skipping discovery, because this member already has data")
        return config
    # Imported late: it loads a gRPC client and a DNS client that only discovery needs.
    from kvserver.discovery import discover

    return discover(config, log)


async def serve(config: Config, log: Logger) -> int | None:
    """Run one member until SIGTERM, SIGINT or a fatal error. Return the code for `exit_process`, or
    None if the member must start again, for example because it has set its files aside."""
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    received_signals: list[int] = []

    def stop(number: int) -> None:
        received_signals.append(number)
        stopping.set()

    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop, number)
    layout = DataDir.at(config.data_dir, config.wal_dir)
    server: MemberServer | None = None
    interruption: FatalError | None = None
    code: int | None = 0
    try:
        server = MemberServer(config, log, loop)
        await _until_stopped(_run(server), stopping)
        log.info("received signal; shutting down" if received_signals else "shutting down")
    except (*DAMAGE, OutdatedCopy, Refill, Paused) as error:
        interruption = error
    except (KeydeckError, OSError) as error:
        # On a full disk, delete files only while a leader is repairing this member. Otherwise the
        # files might be the only copy of the data.
        may_delete = server is not None and server.is_being_repaired
        has_room = may_delete and make_room(RealFileSystem(), layout, error, log)
        code = None if has_room else _log_failure(log, error, layout)
    if server is not None:
        await server.stop()
    if interruption is not None:
        try:
            await _until_stopped(_prepare_restart(config, log, interruption), stopping)
        except (KeydeckError, OSError) as error:
            return _log_failure(log, error, layout)
        code = None
    if received_signals and code != EXIT_FAILED:
        return -received_signals[0]
    return code


def _guide_field(error: Exception) -> dict[str, str]:
    """Return the log field that names the guide for `error`, if there is one."""
    links = [link for kind, link in GUIDES.items() if isinstance(error, kind)]
    return {"guide": guides.command(links[0])} if links else {}


def _log_failure(log: Logger, error: Exception, layout: DataDir) -> int:
    message = f"the member stops: {error}"
    fields = _guide_field(error)
    if isinstance(error, DamagedData):
        remedy = choose_remedy(read_record(RealFileSystem(), layout.member))
        message += f". {remedy.text}"
        fields["guide"] = guides.command(remedy.guide)
    elif DISK_FULL.search(str(error)):
        fields["advice"] = (
            "Enlarge the disk or make room, and start again. If the other members are healthy, "
            "files named *.damaged can be deleted"
        )
    log.fatal(message, error=type(error).__name__, **fields)
    return EXIT_FAILED


async def _prepare_restart(config: Config, log: Logger, interruption: FatalError) -> None:
    """Remove the cause of `interruption`, or wait for its end. Answers health checks meanwhile."""
    fs = RealFileSystem()
    clock = SystemClock()
    layout = DataDir.at(config.data_dir, config.wal_dir)
    listeners = Listeners(config, clock, log)
    client = HttpClient(asyncio.get_running_loop(), listeners.peer_client)
    lock = prepare(fs, layout, log)
    try:
        repair = SelfRepair(config, fs, layout, client, clock, log)
        if isinstance(interruption, Paused):
            await wait_for_earlier_cluster(interruption, listeners, log)
        elif repair.is_old_copy(interruption):
            repair.supersede(interruption)
        elif isinstance(interruption, Refill):
            repair.refill(interruption)
        else:
            record = read_record(fs, layout.member)
            waiting = RepairProgress(is_repairing=True, is_waiting=True)
            app = RepairApp(record.member_id if record else 0, lambda: waiting)
            async with listeners.repairing(app):
                await repair.run(interruption)
    finally:
        client.stop()
        lock.release()


async def _until_stopped(work: Coroutine[Any, Any, None], stopping: asyncio.Event) -> None:
    """Run `work` until it ends or a signal arrives. Raises its error, if any."""
    running = asyncio.ensure_future(work)
    signalled = asyncio.ensure_future(stopping.wait())
    await asyncio.wait((running, signalled), return_when=asyncio.FIRST_COMPLETED)
    signalled.cancel()
    if running.done():
        running.result()
    running.cancel()


async def _run(server: MemberServer) -> None:
    await server.start()
    await server.wait()
