"""`kvctl snapshot save` (spec/tools.md §2.6)."""

from __future__ import annotations

from typing import BinaryIO

from kvserver.client import CallFailed, Download
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import EXIT_INTERRUPTED, CommandFailed, bad_arguments, os_reason
from kvserver.tools.cli.private_files import atomic_write
from kvserver.tools.cli.progress import progress_bar
from kvserver.tools.kvctl.connection import Connection, CtlGroup, CtlSettings, failure_text

DIGEST_BYTES = 32
ALIGNMENT = 512
ENDLESS_SECONDS = 86400.0


snapshot = CtlGroup("snapshot", help="Back up a member. `kvutl snapshot` restores backups.")


@snapshot.command("save", arguments="<filename>", help="Write a backup of one endpoint to a file.")
def save(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    if len(arguments) != 1:
        bad_arguments("snapshot save expects one argument <filename>")
    [path] = arguments
    connection = Connection(settings)
    if len(connection.endpoints) != 1:
        raise CommandFailed(
            "snapshot must be requested to one selected node, not multiple "
            f"[{' '.join(connection.endpoints)}]",
            EXIT_INTERRUPTED,
        )
    seconds = settings.command_timeout if "command_timeout" in settings.given else ENDLESS_SECONDS
    try:
        with atomic_write(path) as file:
            version = _download(connection, file, seconds)
    except CallFailed as failure:
        raise CommandFailed(failure_text(failure), EXIT_INTERRUPTED) from None
    except OSError as error:
        raise CommandFailed(
            f"could not write {path} ({os_reason(error)})", EXIT_INTERRUPTED
        ) from None
    print(f"Snapshot saved at {path}")
    if version:
        print(f"Server version {version}")


def _download(connection: Connection, file: BinaryIO, seconds: float) -> str:
    """Returns the server's version. Raises CallFailed, and CommandFailed for an incomplete
    snapshot."""
    client = connection.client
    [endpoint] = client.config.endpoints
    parts = Download(
        client,
        endpoint,
        lambda stubs: stubs.maintenance.Snapshot,
        rpc_pb2.SnapshotRequest(),
        seconds,
    )
    version, size = "", 0
    with progress_bar(counts_bytes=True) as update:
        for part in parts:
            version = version or part.version
            size += file.write(part.blob)
            update(size, size + part.remaining_bytes)
    if size % ALIGNMENT != DIGEST_BYTES:
        raise CommandFailed(f"sha256 checksum not found [bytes: {size}]", EXIT_INTERRUPTED)
    return version
