"""Builds the parts in `member/`, and connects them to each other."""

from __future__ import annotations

from collections.abc import Callable

from kvserver.apply.applier import Applier
from kvserver.apply.auth import AuthApplier
from kvserver.auth.checker import Checker
from kvserver.limits import GRPC_OVERHEAD_BYTES
from kvserver.member.applying.apply_loop import ApplyLoop
from kvserver.member.applying.snapshot_installer import SnapshotInstaller
from kvserver.member.consensus.leader_checks import TimeoutErrors
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.consensus.membership_tracker import MembershipTracker
from kvserver.member.consensus.pause_detector import PauseDetector
from kvserver.member.consensus.raft_messages import Network, RaftInbox, RaftMessageQueue
from kvserver.member.consensus.revision_raise import RevisionRaise
from kvserver.member.consensus.ticker import Ticker
from kvserver.member.disk.defragmenter import Defragmenter
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.entry_forms import EntryForms
from kvserver.member.event_log import EventLog
from kvserver.member.failpoint_delay import FailpointDelay
from kvserver.member.loop import MemberLoop, Plan
from kvserver.member.maintenance.compaction_runner import CompactionRunner
from kvserver.member.maintenance.lease_revoker import LeaseRevoker
from kvserver.member.maintenance.quota_alarm import QuotaAlarm
from kvserver.member.maintenance.quota_reserve import QuotaReserve
from kvserver.member.proposals import ProposalQueue
from kvserver.member.reads import ReadIndexQueue
from kvserver.member.runtime import Runtime
from kvserver.member.sliced_reads import SlicedReads
from kvserver.member.state_machines import StateMachines
from kvserver.membership.ids import RequestIds
from kvserver.observability.watch_times import WatchTimes
from kvserver.platform.scheduler import Job
from kvserver.raft.rawnode import RawNode
from kvserver.transport.traffic import Traffic
from kvserver.watch.hub import WatchHub
from kvserver.wire.response_header import ResponseHeaderEncoder


class MemberParts:
    """The parts of one member. Only `app/` has access to all parts. The main loop and each
    service get only the parts that they use.

    `clients` is the state of the client connections. `plan` orders the work in a raft `Ready`.
    `on_membership` is called when the member list has changed. `is_restored` says whether a restore
    has left it to the server to raise the revision."""

    def __init__(
        self,
        runtime: Runtime,
        node: RawNode,
        state: StateMachines,
        storage: MemberStorage,
        inbox: RaftInbox,
        network: Network,
        clients: Traffic,
        plan: Plan,
        on_membership: Callable[[], None],
        *,
        is_restored: bool,
    ) -> None:
        self.runtime = runtime
        self.node = node
        self.state = state
        self.storage = storage
        self.inbox = inbox
        self.request_ids = RequestIds(node.id, int(runtime.clock.wall() * 1000))

        # Reads and watches
        self.header = ResponseHeaderEncoder(network.identity.cluster_id, node.id)
        self.header.set_term(node.term)
        self.watch_times = WatchTimes(runtime.clock.monotonic)
        self.hub = WatchHub(
            state.store,
            self.header,
            runtime.config.max_request_bytes + GRPC_OVERHEAD_BYTES,
            self.watch_times,
            lambda error: runtime.log.error("cancelling a watch that failed", error=repr(error)),
            runtime.limits,
        )
        self.sliced_reads = SlicedReads(runtime.scheduler.requests, storage.read_ahead)
        self.reads = ReadIndexQueue(runtime, node, self.request_ids)

        # Writes
        self.compactions = CompactionRunner(runtime, storage)
        self.applier = Applier(
            store=state.store,
            lessor=state.lessor,
            alarms=state.alarms,
            membership=state.membership,
            auth=AuthApplier(state.auth, Checker(state.auth, state.lease_keys)),
            quota_bytes=runtime.config.quota_bytes,
            on_compaction=self.compactions.add,
        )
        self.proposals = ProposalQueue(
            runtime, node, self.request_ids, EntryForms(state.membership)
        )
        self.revoker = LeaseRevoker(self.proposals, state.auth, runtime.counters)
        self.defragmenter = Defragmenter(runtime, storage)
        self.reserve = QuotaReserve(runtime, self.applier, self.proposals)
        self.quota = QuotaAlarm(
            runtime,
            node.id,
            self.applier,
            self.proposals,
            storage,
            self.compactions,
            self.defragmenter,
            self.reserve,
        )

        # Committed entries and received snapshots
        events = EventLog(runtime.log, network.identity.cluster_id, node.id, state)
        self.apply_loop = ApplyLoop(
            runtime,
            node,
            self.applier,
            storage,
            self.proposals,
            self.header,
            self.hub,
            self.sliced_reads,
            self.quota,
            self.reserve,
            events,
        )
        installer = SnapshotInstaller(runtime, state, storage, self.sliced_reads, self.compactions)
        self.watch_catch_up = Job(runtime.scheduler.maintenance, self.hub.step)
        """Sends past events to the watchers that are behind."""

        # Consensus
        self.revision_raise = RevisionRaise(
            runtime, node, state, storage.retention, is_restored=is_restored
        )
        self.messages = RaftMessageQueue(runtime, node, inbox, network, self.revision_raise)
        self.timeouts = TimeoutErrors(network, state.membership, runtime.election_seconds)
        pauses = PauseDetector(
            runtime.clock.monotonic(), runtime.config.heartbeat_seconds, runtime.election_seconds
        )
        # While this failpoint delays a `Ready`, raft gets no ticks or messages, as in etcd. Reads
        # and committed entries are still processed.
        ready_delay = FailpointDelay("raftBeforeSave", runtime)
        self.leadership = Leadership(
            runtime=runtime,
            node=node,
            lessor=state.lessor,
            reads=self.reads,
            messages=self.messages,
            network=network,
            header=self.header,
            pauses=pauses,
            timeouts=self.timeouts,
            ready_delay=ready_delay,
        )
        self.ticker = Ticker(
            runtime=runtime,
            node=node,
            storage=storage,
            leadership=self.leadership,
            proposals=self.proposals,
            reads=self.reads,
            messages=self.messages,
            pauses=pauses,
            timeouts=self.timeouts,
            ready_delay=ready_delay,
        )
        self.membership_tracker = MembershipTracker(
            runtime=runtime,
            node=node,
            membership=state.membership,
            storage=storage,
            leadership=self.leadership,
            network=network,
            inbox=inbox,
            on_change=on_membership,
        )

        self.main_loop = MemberLoop(
            runtime=runtime,
            node=node,
            plan=plan,
            storage=storage,
            inbox=inbox,
            messages=self.messages,
            revision_raise=self.revision_raise,
            proposals=self.proposals,
            reads=self.reads,
            apply_loop=self.apply_loop,
            installer=installer,
            hub=self.hub,
            watch_catch_up=self.watch_catch_up,
            clients=clients,
            leadership=self.leadership,
            membership_tracker=self.membership_tracker,
            events=events,
            pauses=pauses,
            ready_delay=ready_delay,
        )
