"""`kvctl snapshot save`: downloads one member's database to a file (spec/tools.md §2.6)."""

from __future__ import annotations

from kvserver.client import Denied, Endpoint
from kvserver.client.snapshot_download import SnapshotDownload
from kvserver.platform.private_files import atomic_write
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import (
    EXIT_INTERRUPTED,
    CommandFailed,
    Switch,
    bad_arguments,
    os_reason,
)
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
allow_outdated_option = Switch.option(
    "--allow-outdated",
    help="also save a learner or a member without a quorum, whose data may lack recent writes",
)


@snapshot.command(
    "save",
    arguments="<filename>",
    count_error="snapshot save expects one argument <filename>",
    help="Write a backup of one member to a file. The first endpoint that reaches a quorum "
    "is used.",
)
@allow_outdated_option
def save(settings: CtlSettings, arguments: tuple[str, ...], allow_outdated: bool) -> None:
    [path] = arguments
    connection = Connection(settings)
    if allow_outdated and len(connection.endpoints) > 1:
        bad_arguments("--allow-outdated needs the address of one member in --endpoints")
    seconds = (
        settings.command_timeout if "command_timeout" in settings.given else DEFAULT_TIMEOUT_SECONDS
    )
    try:
        with (
            call_errors(EXIT_INTERRUPTED),
            atomic_write(path) as file,
            progress_bar(counts_bytes=True) as update,
        ):
            endpoint = _choose_endpoint(connection, allow_outdated)
            download = SnapshotDownload(connection.client.transport, endpoint, seconds)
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


def _choose_endpoint(connection: Connection, allows_outdated: bool) -> Endpoint:
    """Return the first endpoint that serves a linearizable read, because a member that is cut off
    from the others would save outdated data. With `allows_outdated`, return the only endpoint."""
    if allows_outdated:
        return connection.client.config.endpoints[0]
    request = rpc_pb2.RangeRequest(key=b"health", count_only=True)
    failures = []
    for result in connection.fan_out(lambda stubs: stubs.kv.Range, request):
        # A user who is denied this is denied the snapshot too, which the member then logs.
        if result.failure is None or isinstance(result.failure, Denied):
            return result.endpoint
        failures.append(result.failure)
    reasons = "; ".join(map(failure_text, failures))
    raise CommandFailed(
        f"no endpoint can confirm that its data is current ({reasons}). To save the data of a "
        "learner, or of a member without a quorum, add --allow-outdated and name only that member "
        "in --endpoints",
        EXIT_INTERRUPTED,
    )
