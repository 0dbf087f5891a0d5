"""Scripted scenarios that each expose one mutant. Each function returns whether the bug
appeared."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvserver.proto import rpc_pb2 as rpc
from kvserver.raft.types import Message, MessageType
from tests.support.models.linearizability import check
from tests.support.models.watch_checks import StreamLog
from tests.support.sim.calls import StreamPipe
from tests.support.sim.damage import damage, data_files
from tests.support.sim.lateness import find_lateness
from tests.support.sim.machine import Machine, Process, peer_url
from tests.support.sim.scripted import Scripted
from tests.support.sim.watching import WATCH
from tests.support.sim.world import Violation
from tests.support.storage.damage import NOISE, ZEROED_END

READ = rpc.RangeRequest(key=b"k")


def put(value: bytes) -> rpc.PutRequest:
    return rpc.PutRequest(key=b"k", value=value)


def is_stale(scripted: Scripted) -> bool:
    cluster = scripted.cluster
    return not check(cluster.history.operations, events=cluster.invariants.truth()).is_linearizable


def read_at_a_follower_of_a_replaced_leader(scripted: Scripted) -> bool:
    """Like `read_at_a_replaced_leader`, but the follower gets the last read."""
    return read_at_a_replaced_leader(scripted, at_follower=True)


def read_at_a_replaced_leader(scripted: Scripted, *, at_follower: bool = False) -> bool:
    """Check for a stale read at a replaced leader (thesis §6.4). A leader with a slow clock answers
    a read and is then isolated with one of four followers. The others elect a new leader, which
    accepts a write. Then the old leader gets another read."""
    old = scripted.leader
    scripted.ask(old.name, put(b"old"))
    assert scripted.ask(old.name, READ).kvs[0].value == b"old"
    scripted.run(1.0)
    old.clock.set_rate(0.1)
    names = [process.name for process in scripted.followers]
    scripted.followers[0].clock.set_rate(0.1 if at_follower else 1.0)
    minority, majority = {old.name, names[0]}, set(names[1:])
    scripted.fabric.set_cut(
        {
            (a, b)
            for a in minority | majority
            for b in minority | majority
            if (a in minority) != (b in minority)
        }
    )
    scripted.until(lambda: scripted.leader is not old)
    scripted.ask(scripted.leader.name, put(b"new"))
    scripted.run(0.001)
    assert old.core.member.leadership.is_leader, "it doesn't know yet that it was replaced"
    scripted.ask(names[0] if at_follower else old.name, READ)
    return is_stale(scripted)


def read_at_a_leader_that_has_sent_an_early_commit_hint(scripted: Scripted) -> bool:
    """Check for a stale read at the leader after an early commit. A follower forwards a write,
    learns that a majority has it on disk, and responds before the leader knows
    (kvserver/raft/commits.py)."""
    leader, by = scripted.leader, scripted.followers[0]
    scripted.ask(leader.name, put(b"old"))
    scripted.run(1.0)
    ask_with_only_an_early_commit_hint(scripted, by, put(b"new"))
    scripted.ask(leader.name, READ)
    return is_stale(scripted)


def ask_with_only_an_early_commit_hint(scripted: Scripted, by: Process, request: Any) -> Any:
    """Send a request through the follower `by`, so that only an early commit hint can complete it.
    The leader never receives that follower's acknowledgement, and the third member writes
    slowly."""
    leader = scripted.leader
    (third,) = [process for process in scripted.followers if process is not by]
    third.machine.fsync_seconds = 0.3
    node = leader.core.member.node
    before = node.last_index
    answered = scripted.begin(by.name, request)
    scripted.until(lambda: node.last_index > before)
    scripted.fabric.set_cut({(by.name, leader.name)})
    scripted.until(lambda: bool(answered), 0.2)
    assert node.committed == before < node.observable_commit_index
    scripted.run(0.001)
    return answered[0]


def leader_replaced_after_a_lost_early_commit_hint(scripted: Scripted) -> bool:
    """Check the case that an entry and its commit hint reach no follower, and the next leader
    commits a different entry at that index."""
    old, by = scripted.leader, scripted.followers[0]
    scripted.run(1.0)
    node = old.core.member.node
    before = node.last_index
    scripted.begin(by.name, put(b"lost"))
    scripted.until(lambda: node.last_index > before)
    scripted.isolate(old.name)
    scripted.until(lambda: node.observable_commit_index > before)
    scripted.until(lambda: by.core.member.apply_loop.applied_index > before)
    scripted.heal()
    try:
        scripted.run(3.0)
    except Violation:
        return True
    return False


def read_at_a_new_leader(scripted: Scripted) -> bool:
    """Check for a stale read at a new leader (thesis §6.4, spec/raft.md §7). The old leader
    acknowledges a write and dies before the others learn of the commit. The new leader gets a read
    before its first entry is on its slow disk."""
    old = scripted.leader
    scripted.ask(old.name, put(b"old"))
    scripted.run(1.0)
    for process in scripted.followers:
        scripted.fabric.slow[old.name, process.name] = 0.4
    scripted.ask(old.name, put(b"new"))
    assert {process.core.state.store.revision for process in scripted.followers} == {2}
    old.machine.crash()
    scripted.isolate(old.name)  # drops messages in transit
    scripted.until(lambda: bool(scripted.cluster.leader()))
    new = scripted.leader
    for process in scripted.cluster.processes():
        process.machine.fsync_seconds = 1.0
    scripted.ask(new.name, READ)
    return is_stale(scripted)


def read_on_a_slow_network(scripted: Scripted) -> bool:
    """Check that a read completes even if its confirmation takes longer than the retry interval."""
    names = [process.name for process in scripted.cluster.processes()]
    scripted.fabric.slow.update({(a, b): 0.3 for a in names for b in names if a != b})
    scripted.run(2.0)
    answers = [scripted.begin(name, READ) for name in names]
    scripted.run(1.5)  # one round trip to the quorum, and one from a follower to the leader
    return not all(answer and isinstance(answer[0], rpc.RangeResponse) for answer in answers)


def renewal_at_a_leader_that_was_paused(scripted: Scripted) -> bool:
    """Check that a replaced leader doesn't renew leases (spec/lease.md K7). The leader is paused
    and isolated during an election. When it resumes, it first receives a renewal of a lease that is
    still valid by its own clock."""
    old = scripted.leader
    granted = scripted.ask(old.name, rpc.LeaseGrantRequest(TTL=6))
    scripted.isolate(old.name)
    old.loop.pause()
    scripted.run(5.5)
    assert scripted.leader is not old
    sent_at = scripted.world.now
    renewed = scripted.renew(old.name, granted.ID)
    scripted.run(0.1)
    old.loop.resume()
    ended = scripted.cluster.invariants.revoked
    scripted.until(lambda: granted.ID in ended)
    return any(ended[granted.ID] < sent_at + ttl for ttl in renewed if ttl > 0)


def progress_asked_right_after_a_watch(scripted: Scripted) -> bool:
    """Request progress right after creating a watcher that starts in the past and therefore hasn't
    caught up (spec/watch.md W12)."""
    leader = scripted.leader
    for number in range(5):
        scripted.ask(leader.name, put(b"%d" % number))
    log, pipe = watch(scripted)
    leader.loop.pause()  # so that it receives both requests at once
    create_watcher(log, pipe, 2)
    progress = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest())
    pipe.send(progress.SerializeToString())
    scripted.run(0.1)
    leader.loop.resume()
    scripted.run(1.0)
    assert [len(watcher.events) for watcher in log.watchers] == [5]
    return bool(log.check(scripted.cluster.invariants.truth()))


def watch_from_a_tombstone_at_the_compact_revision(scripted: Scripted) -> bool:
    """Check that a watcher that starts at the compact revision receives a delete there
    (spec/watch.md D5)."""
    target = scripted.leader.name
    scripted.ask(target, put(b"1"))
    deleted = scripted.ask(target, rpc.DeleteRangeRequest(key=b"k"))
    revision = deleted.header.revision
    scripted.ask(target, rpc.CompactionRequest(revision=revision, physical=True))
    log, pipe = watch(scripted)
    create_watcher(log, pipe, revision)
    scripted.run(1.0)
    return bool(log.check(scripted.cluster.invariants.truth(), complete_to=revision))


def watch(scripted: Scripted) -> tuple[StreamLog, StreamPipe]:
    """Open a stream at the leader without a watcher; returns the log of its responses."""
    log = StreamLog()
    pipe = StreamPipe(
        scripted.fabric,
        scripted.cluster.loop,
        scripted.client.name,
        scripted.leader.name,
        WATCH,
        lambda body: log.add(rpc.WatchResponse.FromString(body)),
        lambda reason: None,
    )
    scripted.run(0.1)
    return log, pipe


def create_watcher(log: StreamLog, pipe: StreamPipe, start_revision: int) -> None:
    create = rpc.WatchCreateRequest(key=b"k", start_revision=start_revision)
    log.add_request(create)
    pipe.send(rpc.WatchRequest(create_request=create).SerializeToString())


def database_of_a_removed_member(scripted: Scripted) -> bool:
    """Check that the database of a removed member is rejected. A leader is isolated and removed,
    and sends its database before it learns of that."""
    old, receiver = scripted.leader, scripted.followers[0]
    scripted.isolate(old.name)
    scripted.until(lambda: scripted.leader is not old)
    scripted.run(6.0)  # strict checks require connections of a certain age
    remove = rpc.MemberRemoveRequest(ID=old.member_id)
    scripted.ask(scripted.leader.name, remove)
    scripted.until(lambda: receiver.core.state.membership.is_removed(old.member_id))
    scripted.heal()
    send_database(old, receiver)
    ended = scripted.cluster.invariants.transfers.ended
    try:
        scripted.until(lambda: old.machine.is_removed or bool(ended))
    except Violation:
        return True
    return ended[True] > 0


def database_of_a_sender_without_power(scripted: Scripted) -> bool:
    """Check that a receiver cleans up and accepts another database after a sender lost power during
    a transfer, which leaves its connection open."""
    old, (receiver, other, *_) = scripted.leader, scripted.followers
    scripted.ask(old.name, rpc.PutRequest(key=b"k", value=bytes(1_000_000)))
    send_database(old, receiver)
    scripted.until(lambda: has_received(receiver))
    scripted.fabric.close_notice_chance = 0.0
    old.machine.crash()
    scripted.run(receiver.machine.settings.transfer_limits.stall_seconds + 1.0)
    if has_received(receiver):
        return True
    send_database(other, receiver)
    ended = scripted.cluster.invariants.transfers.ended
    scripted.until(lambda: bool(ended))
    return not ended[True]


def database_of_a_sender_that_dies_during_a_flush(scripted: Scripted) -> bool:
    """Break a transfer's connection while the receiver's flush thread is writing the data."""
    old, receiver = scripted.leader, scripted.followers[0]
    for key in (b"1", b"2", b"3", b"4"):  # more than the connection buffers
        scripted.ask(old.name, rpc.PutRequest(key=key, value=bytes(400_000)))
    scripted.run(1.0)  # until the receiver has flushed its own database
    receiver.flush._latency = lambda: 1.0
    send_database(old, receiver)
    scripted.until(lambda: has_received(receiver, "0"))  # the backend file
    scripted.until(lambda: receiver.flush.is_busy)
    scripted.fabric.close_notice_chance = 1.0
    old.machine.crash()
    try:
        scripted.until(lambda: not has_received(receiver))
    except Violation:
        return True
    return receiver.machine.process is not receiver


def send_database(sender: Process, receiver: Process) -> None:
    """Send the sender's database although the receiver doesn't need it."""
    message = Message(
        MessageType.SNAPSHOT,
        to=receiver.member_id,
        from_=sender.member_id,
        term=sender.core.member.node.term,
    )
    sender.network.send((message,))


def has_received(receiver: Process, what: str = "") -> bool:
    """Whether the receiver has files of an unfinished transfer."""
    directories = receiver.machine.disk.fs.directories.values()
    return any(name.startswith(f"tmp-received-{what}") for d in directories for name in d.live)


def election_next_to_a_damaged_member(scripted: Scripted) -> bool:
    """Check for a lost write. Only the leader and one follower have it. That follower finds its
    log damaged, and the leader crashes. The other follower must not be elected."""
    leader, (damaged, behind) = scripted.leader, scripted.followers
    send, machine = leader.network.send, damaged.machine

    def without_appends(messages: Sequence[Message]) -> None:
        send([m for m in messages if m.to != behind.member_id or m.type is not MessageType.APPEND])

    leader.network.send = without_appends  # type: ignore[method-assign]
    value = b"new" * 1000  # several sectors, so that the damage leaves earlier records intact
    scripted.ask(leader.name, put(value))
    (segment,) = (path for path in data_files(machine.disk) if path.endswith(".wal"))
    damage(machine, segment, ZEROED_END, scripted.world.rng("damage"))
    machine.crash()
    try:
        machine.start()
        scripted.world.run_until(scripted.world.now + 10.0, lambda: machine.repairs == 1)
        leader.machine.crash()
        scripted.run(10.0)
    except Violation as violation:
        return "lacks committed" in str(violation) or "was on its disk" in str(violation)
    leader.machine.start()
    scripted.until(lambda: not machine.is_damaged)
    return scripted.ask(machine.name, READ).kvs[0].value != value


def add_member(scripted: Scripted, name: str, *, is_learner: bool = False) -> Machine:
    scripted.run(6.0)  # until the leader's connections count as stable
    request = rpc.MemberAddRequest(peerURLs=[peer_url(name)], isLearner=is_learner)
    scripted.ask(scripted.leader.name, request)
    machine = scripted.cluster.add_machine(name)
    machine.start()
    scripted.until(lambda: machine.has_served)
    return machine


def begin_repair(scripted: Scripted, machine: Machine) -> None:
    """Damage a member's database, and return when it has discarded its data."""
    repairs = machine.repairs
    (path,) = (path for path in data_files(machine.disk) if path.endswith("/db"))
    damage(machine, path, NOISE, scripted.world.rng("damage"))
    machine.crash()
    machine.start()
    scripted.until(lambda: machine.repairs > repairs)


def repaired_founder_with_an_old_commit_index(scripted: Scripted) -> bool:
    """Check for a second leader. A cluster has grown from one member, which is then repaired. It
    gets the whole log, but as after a torn write only an early commit index, and restarts alone."""
    founder = scripted.machines[0]
    for name in ("m2", "m3"):
        add_member(scripted, name)
    number = scripted.leader.member_id
    begin_repair(scripted, founder)
    leader = scripted.leader
    node = leader.core.member.node
    send, last, term = leader.network.send, node.last_index, node.term

    def with_early_commit(messages: Sequence[Message]) -> None:
        send([m._replace(commit=min(m.commit, 2)) if m.to == number else m for m in messages])

    leader.network.send = with_early_commit  # type: ignore[method-assign]
    try:
        scripted.until(lambda: node.status().progress[number].match >= last)
        scripted.isolate(founder.name)
        scripted.run(3.0)
        founder.crash()
        founder.start()
        scripted.run(3.0)
    except (Violation, KeyError):
        return True
    assert founder.process is not None
    return founder.process.core.member.node.term > term


def promotion_that_commits_during_a_repair(scripted: Scripted) -> bool:
    """Check for a cluster without a leader. The promotion of a learner is accepted, and commits
    only when the learner has found damage and could have discarded its log."""
    leader, learner = scripted.leader, add_member(scripted, "m2", is_learner=True)
    assert learner.process is not None
    number = learner.process.member_id
    proposals = leader.core.member.proposals
    propose, held = proposals.propose_conf_change, []
    proposals.propose_conf_change = lambda *arguments: held.append(arguments)  # type: ignore[method-assign, assignment]
    scripted.begin(leader.name, rpc.MemberPromoteRequest(ID=number))
    scripted.until(lambda: bool(held))
    begin_repair(scripted, learner)
    scripted.isolate(learner.name)
    scripted.world.call_soon(leader.loop, propose, *held[0])
    scripted.until(lambda: number in leader.core.member.node.conf_state.voters)
    scripted.heal()
    scripted.run(20.0)
    return learner.is_damaged


def repair_from_a_log_above_the_quota(scripted: Scripted) -> bool:
    """Check for a false NOSPACE alarm. The cluster has written and compacted more than its quota.
    Then a member is repaired from the log."""
    leader, machine = scripted.leader, scripted.followers[0].machine
    for _ in range(30):
        revision = scripted.ask(leader.name, put(bytes(5000))).header.revision
        scripted.ask(leader.name, rpc.CompactionRequest(revision=revision, physical=True))
    begin_repair(scripted, machine)
    try:
        scripted.until(lambda: not machine.is_damaged)
        scripted.run(2.0)
    except Violation:
        return True
    return isinstance(scripted.ask(machine.name, put(b"")), Exception)


def load_on_unequal_disks(scripted: Scripted) -> bool:
    """Check for late responses if one follower's syncs take ten times as long as the others'."""
    return bool(find_lateness(scripted, (2, 2, 20), kills_leader=False))
