"""Random histories of faults and edits in the model of `world.py`."""

from __future__ import annotations

from math import inf

from kvserver.admin.health.model import quorum
from kvserver.operator.plan import plan
from kvserver.operator.steps import Step
from tests.operator.world import BAD_SETTINGS, MISSING, PROGRAMS, REFUSING_SETTINGS, World

TICKS_MAX = 600
SETTLED_TICKS = 3


def settle(world: World, *, may_recover: bool = False) -> None:
    """Run the operator until the cluster matches its spec. With `may_recover`, the user does what
    the operator must not decide."""
    settled = 0
    for _ in range(TICKS_MAX):
        settled = settled + 1 if type(world.tick()) is Step else 0
        returns = [volume.node_down_until for volume in world.volumes.values()]
        if settled >= SETTLED_TICKS and not any(world.now - 60 < at < inf for at in returns):
            return check_settled(world)
        if may_recover:
            _help(world)
    raise AssertionError(f"does not converge: {plan(world.observe())!r}")


def _help(world: World) -> None:
    """Give up members whose data is gone or wrong, and recover if that is a majority."""
    members = world.cluster.members
    voters = {name for name, entry in members.items() if not entry.is_learner}
    for name, volume in world.volumes.items():
        if world.is_stray(name):
            volume.is_retired = True
        elif name in voters and volume.cluster is None and world.was_formed:
            world.lose_volume(name)
    intact = world.intact_voters()
    corrupt = world.cluster.corrupt & {entry.id for entry in members.values()}
    if sum(members[name].id not in corrupt for name in intact) < quorum(len(voters)):
        world.cluster.corrupt -= corrupt
    for name, entry in members.items():
        if entry.id in world.cluster.corrupt and name in world.volumes:
            world.volumes[name].is_retired = True
    if world.status.outage and len(intact) < quorum(len(voters)):
        world.request_recovery(world.random.choice(intact))


def check_settled(world: World) -> None:
    members = world.cluster.members
    alive = {name for name, volume in world.volumes.items() if volume.node_down_until <= world.now}
    if world.replicas == 0:
        assert not world.pods
        return
    assert len(members) == world.replicas and not world.cluster.corrupt
    assert set(world.serving(world.cluster)) == set(world.intact_voters()) == set(members)
    assert alive.intersection(world.pods) == set(members)
    used = {name for name in alive if world.volumes[name].has_joined}
    assert {name for name in used if not world.volumes[name].is_retired} == set(members)
    assert world.cluster.password == world.password
    for name in members:
        pod = world.pods[name]
        assert (pod.settings, pod.step.image) == (world.settings, world.image)
        assert pod.has_clients and not pod.step.forces_new_cluster


def run_history(world: World) -> None:
    """Apply random faults and edits, then check that the cluster converges."""
    rng = world.random
    rate = rng.choice((0.1, 0.2, 0.4))
    for _ in range(rng.randint(20, 120)):
        step = world.tick()
        if step and step.is_action and rng.random() < 0.05:
            world.restart_operator()
        if world.status.outage and not world.cluster.corrupt and rng.random() < 0.3:
            world.request_recovery(rng.choice(world.intact_voters()))
        if rng.random() < rate:
            rng.choice((_edit, _disturb_member, _disturb_member, _disturb_all))(world)
    # Only an invalid spec is corrected: a rolling update would hide pods that are stuck.
    if world.settings in (*world.failing_settings, REFUSING_SETTINGS):
        world.settings = "s4" if "s1" in world.failing_settings else "s1"
    world.pods_max = inf
    if world.image == MISSING:
        world.image = rng.choice(list(PROGRAMS))
    world.replicas = world.replicas or 3
    settle(world, may_recover=True)


def _edit(world: World) -> None:
    rng = world.random
    match rng.randrange(5):
        case 0:
            world.replicas = rng.choice((0, 1, 2, 3, 3, 3, 4, 5))
        case 1:
            world.settings = rng.choice(("s1", "s2", "s3", BAD_SETTINGS, REFUSING_SETTINGS))
        case 2:
            world.image = rng.choice((*PROGRAMS, MISSING))
        case 3:
            world.password = f"p{rng.randrange(100)}"
        case 4:
            world.pods_max = rng.choice((len(world.pods), len(world.pods) - 1, inf, inf))


def _disturb_member(world: World) -> None:
    rng = world.random
    if not world.volumes:
        return
    name, seconds = rng.choice(sorted(world.volumes)), rng.choice((5, 20, 60, 150))
    match rng.randrange(10 if _may_lose(world, name) else 4):
        case 0:
            world.delete_pod(name)
        case 1:
            world.evict(name)
        case 2:
            world.kill_container(name, seconds)
        case 3:
            world.fail_node(name, seconds)
        case 4:
            world.fail_node(name, inf)
        case 5:
            world.lose_volume(name)
        case 6:
            world.volumes[name].is_deleted = True
        case 7:
            world.empty_volume(name)
        case 8 if name in world.intact_voters() and not any(map(world.is_stray, world.volumes)):
            world.roll_back_volume(name)
        case 9 if name in world.serving(world.cluster) and not world.status.outage:
            world.cluster.corrupt.add(world.cluster.members[name].id)


def _may_lose(world: World, name: str) -> bool:
    """Whether a recovery would still be possible without this member's volume."""
    is_chosen = world.recovery is not None and world.recovery.member == name
    is_needed = is_chosen or world.volumes[name].is_recovering
    members, corrupt = world.cluster.members, world.cluster.corrupt
    staying = {other for other in world.intact_voters() if members[other].id not in corrupt}
    return world.was_formed and not is_needed and bool(staying - {name})


def _disturb_all(world: World) -> None:
    rng = world.random
    until = world.now + rng.choice((5, 20, 70, 150))
    match rng.randrange(7):
        case 0:
            world.delete_and_apply()
        case 1:
            for name in world.pods:
                world.evict(name)
        case 2:
            for name in world.pods:
                world.kill_container(name, until - world.now)
        case 3:
            world.unreachable_until = until
        case 4:
            world.operator_down_until = until
            world.restart_operator()
        case 5:  # the operator keeps running, but can't reach the API server
            world.operator_down_until = world.now + 70
        case 6:  # as when the data outgrows the memory limit
            world.failing_settings.add(world.settings)
