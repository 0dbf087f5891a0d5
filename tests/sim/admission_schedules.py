"""Scripted histories with lost disks. Each returns whether it has found a fault."""

from __future__ import annotations

from kvserver.proto import rpc_pb2 as rpc
from tests.sim.schedules import add_member
from tests.support.sim.machine import Machine
from tests.support.sim.scripted import Scripted
from tests.support.sim.world import Violation

SETTINGS = {"has_admission": True, "has_damage": True}
READ = rpc.RangeRequest(key=b"k")


def write(scripted: Scripted, value: bytes) -> None:
    scripted.until(lambda: scripted.cluster.leader() is not None)
    response = scripted.ask(scripted.leader.name, rpc.PutRequest(key=b"k", value=value))
    assert not isinstance(response, Exception), response


def lose_disk(scripted: Scripted, machine: Machine) -> None:
    """Give the member an empty disk, and wait until it serves again."""
    machine.swap_disk()
    machine.start()
    scripted.until(lambda: not machine.is_damaged)


def loses_the_write(scripted: Scripted, holder: Machine) -> bool:
    """Run without `holder`, which alone has the last write, and then with it."""
    try:
        scripted.run(10.0)
        holder.start()
        scripted.until(lambda: not any(machine.is_damaged for machine in scripted.machines))
        scripted.run(3.0)
        return scripted.ask(scripted.leader.name, READ).kvs[0].value != b"acknowledged"
    except Violation:
        return True


def emptied_member_next_to_a_lagging_one(scripted: Scripted) -> bool:
    """Two members acknowledge a write. One of them stops, and the other loses its disk. The third
    has never heard of the lost directory, because its record of the directories is lost too."""
    holder, lagging, emptied = scripted.machines
    write(scripted, b"old")
    lagging.crash()
    scripted.run(5.0)
    write(scripted, b"acknowledged")
    holder.crash()
    emptied.swap_disk()
    lagging.disk.fs.unlink(f"{lagging.disk.root}/data/member/keydeck.directories")
    lagging.start()
    emptied.start()
    return loses_the_write(scripted, holder)


def disk_that_comes_back_next_to_a_lagging_member(scripted: Scripted) -> bool:
    """A refilled member acknowledges a write, and then gets its old disk back."""
    holder, lagging, refilled = scripted.machines
    write(scripted, b"old")
    lose_disk(scripted, refilled)
    lagging.crash()
    scripted.run(5.0)
    write(scripted, b"acknowledged")
    holder.crash()
    refilled.swap_disk(is_back=True)
    lagging.start()
    refilled.start()
    return loses_the_write(scripted, holder)


def founder_of_two_voters_loses_its_disk(scripted: Scripted) -> bool:
    """Check for a cluster that stays down. The founder replays a log in which it is alone."""
    [founder] = scripted.machines
    add_member(scripted, "m2")
    write(scripted, b"acknowledged")
    try:
        lose_disk(scripted, founder)
        return scripted.ask(founder.name, READ).kvs[0].value != b"acknowledged"
    except Violation:
        return True


def rollout_without_the_volumes(scripted: Scripted) -> bool:
    """One member after another starts with an empty disk, until one doesn't serve. Then all volumes
    return. Check for a cluster that stays down, or has lost a write."""
    restarted = []
    for machine in scripted.machines:
        restarted.append(machine)
        machine.swap_disk()
        machine.start()
        scripted.run(10.0)
        if machine.is_damaged:
            break
    write(scripted, b"acknowledged")
    for machine in restarted:
        machine.swap_disk(is_back=True)
    for machine in restarted[1:]:
        machine.start()
    return loses_the_write(scripted, restarted[0])


def two_of_four_voters_lose_their_disks(scripted: Scripted) -> bool:
    """The two others overlap every majority, but one of them lacks the last write. Both emptied
    members could elect it, so they must wait until a disk returns."""
    holder, lagging, *emptied = scripted.machines
    write(scripted, b"old")
    lagging.crash()
    scripted.run(5.0)
    write(scripted, b"acknowledged")
    for machine in emptied:
        machine.swap_disk()
    for machine in lagging, *emptied:
        machine.start()
    scripted.run(15.0)
    holder.crash()
    emptied[0].swap_disk(is_back=True)
    emptied[0].start()
    return loses_the_write(scripted, holder)
