"""`kvctl snapshot save`: downloads one member's database to a file (spec/tools.md §2.6)."""

from __future__ import annotations

from kvserver.client.snapshot_download import SnapshotDownload
from kvserver.tools.cli.arguments import EXIT_INTERRUPTED, CommandFailed, expect_count, os_reason
from kvserver.tools.cli.private_files import atomic_write
from kvserver.tools.cli.progress import progress_bar
from kvserver.tools.kvctl.connection import Connection, CtlGroup, CtlSettings, call_errors

DEFAULT_TIMEOUT_SECONDS = 86400.0


snapshot = CtlGroup("snapshot", help="Back up a member. `kvutl snapshot` restores backups.")


@snapshot.command("save", arguments="<filename>", help="Write a backup of one endpoint to a file.")
def save(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    expect_count(arguments, 1, "snapshot save expects one argument <filename>")
    [path] = arguments
    connection = Connection(settings)
    if len(connection.endpoints) != 1:
        raise CommandFailed(
            "snapshot must be requested to one selected node, not multiple "
            f"[{' '.join(connection.endpoints)}]",
            EXIT_INTERRUPTED,
        )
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
                connection.client.transport, connection.client.config.endpoints[0], seconds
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
