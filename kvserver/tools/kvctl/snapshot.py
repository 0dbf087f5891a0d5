"""`kvctl snapshot save`: downloads one member's database to a file (spec/tools.md §2.6)."""

from __future__ import annotations

from kvserver.client import Endpoint
from kvserver.client.snapshot_download import SnapshotDownload
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import EXIT_INTERRUPTED, CommandFailed, expect_count, os_reason
from kvserver.tools.cli.private_files import atomic_write
from kvserver.tools.cli.progress import progress_bar
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlGroup,
    CtlSettings,
    call_errors,
    failure_text,
)

DEFAULT_TIMEOUT_SECONDS = 86400.0


snapshot = CtlGroup("snapshot", help="Back up a member. `kvutl snapshot` restores backups.")


@snapshot.command(
    "save",
    arguments="<filename>",
    help="Write a backup of one member to a file. Of several endpoints, the first one that "
    "reaches a quorum is used.",
)
def save(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    expect_count(arguments, 1, "snapshot save expects one argument <filename>")
    [path] = arguments
    connection = Connection(settings)
    seconds = (
        settings.command_timeout if "command_timeout" in settings.given else DEFAULT_TIMEOUT_SECONDS
    )
    try:
        with (
            call_errors(EXIT_INTERRUPTED),
            atomic_write(path) as file,
            progress_bar(counts_bytes=True) as update,
        ):
            download = SnapshotDownload(
                connection.client.transport, _choose_endpoint(connection), seconds
            )
            for chunk in download:
                file.write(chunk)
                update(download.sent_bytes, download.total_bytes)
    except OSError as error:
        raise CommandFailed(
            f"could not write {path} ({os_reason(error)})", EXIT_INTERRUPTED
        ) from None
    print(f"Snapshot saved at {path}")
    if download.version:
        print(f"Server version {download.version}")


def _choose_endpoint(connection: Connection) -> Endpoint:
    """Return the only endpoint, or the first one that serves a linearizable read. A member that is
    cut off from the others would save outdated data."""
    endpoints = connection.client.config.endpoints
    if len(endpoints) == 1:
        return endpoints[0]
    request = rpc_pb2.RangeRequest(key=b"health")
    failures = []
    for result in connection.fan_out(lambda stubs: stubs.kv.Range, request):
        if result.failure is None:
            return result.endpoint
        failures.append(failure_text(result.failure))
    raise CommandFailed(
        f"no endpoint serves current data ({'; '.join(failures)}). To save a member's data anyway, "
        "name only that member in --endpoints",
        EXIT_INTERRUPTED,
    )
