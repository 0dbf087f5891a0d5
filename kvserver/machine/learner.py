"""The main step of `keydeck join`: adds this machine's member as a learner, waits until it has the
data, and promotes it. A learner doesn't vote, so a failed join doesn't affect the quorum."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path

from kvserver import errors
from kvserver.client import CallFailed
from kvserver.machine import services
from kvserver.machine.addresses import PEER_PORT, peer_url
from kvserver.machine.cluster import Cluster, unless_done
from kvserver.machine.machine import Machine
from kvserver.machine.steps import POLL_SECONDS, retry
from kvserver.platform.clock import SystemClock
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.cli.printing import human_size

STALL_SECONDS = 60.0
"""How long a learner of an empty cluster may make no visible progress."""
INDEXED_BYTES_PER_SECOND_MIN = 2_000_000
"""The slowest expected rate at which a learner indexes a received database. It determines how much
time a large database adds to `STALL_SECONDS`."""
BAR_WIDTH = 10


def become_voter(machine: Machine, cluster: Cluster) -> None:
    """Add this machine's member as a learner, start it, and promote it.

    On failure, this tries to remove the learner again, and raises `CommandFailed` or
    `CallFailed`."""
    member_id = retry(partial(_add, machine, cluster))
    try:
        total_bytes = retry(partial(_database_bytes, cluster))
        timeout_seconds = STALL_SECONDS + total_bytes / INDEXED_BYTES_PER_SECOND_MIN
        machine.system.start(services.MEMBER)
        _wait_for_data(machine, total_bytes, timeout_seconds)
        # Clear the list of members. Otherwise, a voter that has lost its data would join again
        # under its old ID, without its votes and its log.
        machine.set_variables("server", {"ETCD_INITIAL_CLUSTER": ""})
        retry(partial(_promote, cluster, member_id), timeout_seconds)
    except (CommandFailed, CallFailed, OSError):
        with suppress(CommandFailed, CallFailed):
            retry(partial(_remove_and_stop, machine, cluster, member_id))
        raise
    services.save_settings(machine, retry(cluster.publish))


def _add(machine: Machine, cluster: Cluster) -> int:
    """Add the learner, give it the list of members, and return its ID."""
    state = machine.state
    url = peer_url(state.address)
    with cluster.client() as client:
        if not any(url in member.peerURLs for member in client.list_members().members):
            client.add_member([url], is_learner=True)
        members = client.list_members().members
    [learner] = [member for member in members if url in member.peerURLs]
    # List the other members under their IDs instead of their names. The member that is being
    # replaced may have the same name as the learner.
    entries: list[str] = []
    for member in members:
        if member != learner:
            entries.extend(f"{member.ID:x}={other_url}" for other_url in member.peerURLs)
    entries.append(f"{state.name}={url}")
    machine.set_variables("server", {"ETCD_INITIAL_CLUSTER": ",".join(entries)})
    return learner.ID


def _database_bytes(cluster: Cluster) -> int:
    with cluster.client() as client:
        return max(client.status().dbSizeInUse, 1)


def _wait_for_data(machine: Machine, total_bytes: int, timeout_seconds: float) -> None:
    """Wait until the member is ready. Fail if no data arrives for `timeout_seconds`.

    Each update of the progress bar is a new line, because the output usually goes through ssh and
    isn't a terminal."""
    received_bytes = 0
    shown = 0
    deadline = SystemClock.monotonic() + timeout_seconds
    while not machine.system.is_ready(services.MEMBER):
        services.check_alive(machine, services.MEMBER)
        with machine.as_owner_of(machine.data):
            size = _largest_file_bytes(machine.data / "member/snap")
        if size > received_bytes:
            received_bytes = size
            deadline = SystemClock.monotonic() + timeout_seconds
        if SystemClock.monotonic() > deadline:
            raise CommandFailed(
                f"no data has arrived for {timeout_seconds:.0f} s. Check that the other members "
                f"can reach port {PEER_PORT} of {machine.state.address}, and see `journalctl -u "
                "keydeck`"
            )
        filled = BAR_WIDTH * received_bytes // total_bytes
        if shown < filled < BAR_WIDTH:
            shown = filled
            _print_bar(filled, total_bytes)
        SystemClock.sleep(POLL_SECONDS)
    _print_bar(BAR_WIDTH, total_bytes)


def _print_bar(filled: int, total_bytes: int) -> None:
    percent = 100 * filled // BAR_WIDTH
    print(f"  [{'#' * filled:{BAR_WIDTH}}] {percent:3} % of {human_size(total_bytes)}")


def _largest_file_bytes(directory: Path) -> int:
    """Return the size of the database that is being received. The file `db` is skipped, because it
    is the member's initial, empty database."""
    sizes = [0]
    for path in directory.glob("*"):
        with suppress(FileNotFoundError):  # the member has just renamed it
            if path.name != "db":
                sizes.append(path.stat().st_size)
    return max(sizes)


def _promote(cluster: Cluster, member_id: int) -> None:
    with cluster.client() as client, unless_done(errors.MemberNotLearner):
        client.promote_member(member_id)


def _remove_and_stop(machine: Machine, cluster: Cluster, member_id: int) -> None:
    """Remove the new member from the cluster, then stop it. The order matters, because the member
    may have been promoted despite the error, and the quorum may then need its vote."""
    with cluster.client() as client, unless_done(errors.MemberNotFound):
        client.remove_member(member_id)
    machine.system.stop(services.MEMBER)
    print("  The learner was removed again.")
