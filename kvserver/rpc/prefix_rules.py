"""Enforces rules that limit the format, size and request rate of the keys under a prefix.

A rule is an ordinary key under `keydeck/rules/` whose value is YAML or JSON, for example:

    prefix: /config/
    format: json
    max_value_bytes: 65536
    owner: payments

So rules are replicated and backed up like all keys. Each Keydeck member enforces them for the
requests of its clients, after authorization and before it proposes them. They can't be checked when
an entry is applied, because members of etcd would get another result.

`rule` and `rule_checker` are imported only when there is a rule, because that takes a while.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from kvserver import errors
from kvserver.apply.command import Kind
from kvserver.auth.identity import Identity
from kvserver.member.loop import MemberLoop
from kvserver.member.proposals import Proposal
from kvserver.observability.logs import Logger
from kvserver.platform.scheduler import Job
from kvserver.rpc.local_call import AnyCall, CleanUpCall
from kvserver.rpc.rule_limits import (
    PUT,
    READ,
    RULES,
    RULES_END,
    Budget,
    KeyAccess,
    RuleLimits,
    branches_of,
    display_key,
)
from kvserver.rules import RULES_MAX, RULES_PREFIX
from kvserver.wire.key_value import decode_kv
from kvserver.wire.plain_requests import PlainPut, PlainTxn

if TYPE_CHECKING:
    from kvserver.rules.checker import RuleChecker

RELOAD_SECONDS: Final = 1.0
"""How often a member reloads the prefix rules, to see changes made through other members."""
COMPARISONS_MAX: Final = 100_000
"""The maximum of a request's number of operations multiplied by the number of prefix rules. It
limits the time for finding the rules that apply to the request."""
INLINE_BYTES_MAX: Final = 2048
"""Values up to this total size are format-checked on the event loop, not in a child process."""

Branches = list[list[KeyAccess]]
Concerned = list[tuple[RuleLimits, Branches]]
"""Pairs of a prefix rule and those operations of a request to which the rule applies."""
ValueCheck = tuple[RuleLimits | None, bytes, bytes]
"""A value that must be validated: (prefix rule, key, value). The rule is None if the value is the
definition of a new rule."""


class PrefixRules:
    """Enforces the limits that admins have set on key prefixes. Used only on the event loop."""

    def __init__(self, member: MemberLoop, log: Logger) -> None:
        self.limits_reads = False
        """Whether any prefix rule limits the read rate, so that reads must call `check_read`."""
        self._is_active = False
        self._member = member
        self._proposals = member.proposals
        self._auth = member.applier.auth.store
        self._now = member.clock.monotonic
        self._log = log
        self._rules: dict[bytes, RuleLimits] = {}
        self._revisions: dict[bytes, bytes] = {}
        """The revision of each loaded prefix rule, by the key that stores the rule."""
        self._changing_until = 0.0
        """Until this time, the prefix rules are reloaded for every request, because a pending write
        may change a rule."""
        self._reloading = Job(member.scheduler.maintenance, self._reload)
        self._tasks: set[asyncio.Task[None]] = set()
        self._checker: RuleChecker | None = None

    # -- loading

    async def start(self) -> None:
        """Load all prefix rules from the store, and reload them every second."""
        while not self._load():
            await self._member.scheduler.maintenance.next_turn()
        self._reloading.wake(RELOAD_SECONDS)

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._checker is not None:
            self._checker.stop()

    def _reload(self) -> bool:
        is_complete = self._load()
        if is_complete:
            self._reloading.wake(RELOAD_SECONDS)
        return not is_complete

    def _load(self) -> bool:
        """Load changed prefix rules from the store, stopping after a few milliseconds. Return
        whether all changed rules were loaded."""
        now, index = self._now(), self._member.store.index
        limit = RULES_MAX + index.pending_count(RULES_PREFIX, RULES_END)
        revisions, next_key = index.page(RULES_PREFIX, RULES_END, limit)
        keys = index.keys(RULES_PREFIX, next_key or RULES_END)
        found = dict(zip(keys[:RULES_MAX], revisions, strict=False))
        for key in self._revisions.keys() - found.keys():
            del self._revisions[key]
            self._rules.pop(key, None)
        for key, revision in found.items():
            if self._revisions.get(key) != revision:
                self._load_rule(key, revision)
                self._revisions[key] = revision
                if self._now() > self._member.scheduler.slice_end(now):
                    break
        is_changing = now < self._changing_until
        self._is_active = is_changing or bool(self._rules)
        self.limits_reads = is_changing or any(
            limits.rule.max_reads_per_second is not None for limits in self._rules.values()
        )
        return self._revisions == found

    def _load_rule(self, key: bytes, revision: bytes) -> None:
        """Load the prefix rule that is stored at `key`. The rule may be invalid, because etcd
        members store rules without validating them."""
        from kvserver.rules.rule import parse_rule

        record = self._member.store.record(revision)
        self._rules.pop(key, None)
        try:
            rule = parse_rule(_name(key), decode_kv(record).value)
            limits = RuleLimits(rule, self._now())
        except Exception as error:
            self._log.warn("ignoring an invalid rule", rule=_name(key), error=str(error))
            return
        self._rules[key] = limits
        if rule.schema is not None:
            self._spawn(self._check_schema(limits))

    async def _check_schema(self, limits: RuleLimits) -> None:
        from kvserver.rules.checker import CheckAborted
        from kvserver.rules.rule import BadRule, check_schema

        try:
            await self._child().run("", 0, check_schema, limits.rule.schema)
        except (BadRule, CheckAborted) as error:
            self._ignore(limits, error)
        except Exception as error:
            self._log.error("failed to check a rule", rule=limits.rule.name, error=repr(error))

    def _ignore(self, limits: RuleLimits, error: Exception) -> None:
        if limits in self._rules.values():
            self._rules = {key: item for key, item in self._rules.items() if item is not limits}
            self._log.warn("ignoring an invalid rule", rule=limits.rule.name, error=str(error))

    # -- requests

    def check_read(self, request: Any, user: str) -> None:
        """Count a read request against the rate limits of the key prefixes that it reads. Raises
        `RequestError` if a limit is exceeded."""
        self._take_rates(self._concerned(self._branches(request), user))

    def propose(self, kind: Kind, request: Any, call: AnyCall, identity: Identity) -> None:
        """Propose a client's write to Raft if the prefix rules allow it. All client writes use this
        method, including those of locks, elections and leases."""
        is_exempt = not self._is_active or isinstance(call, CleanUpCall)
        if is_exempt and not self._may_change_rules(request):  # hot
            self._proposals.propose(kind, request, call, identity)
            return
        checks = None
        if self._is_authorized(request, identity):
            branches = self._branches(request)
            concerned = self._concerned(branches, identity.username)
            checks = self._check_request(branches, concerned)
            if not checks:
                self._propose_checked(kind, request, call, identity, concerned)
                return
        task = self._spawn(self._propose_later(kind, request, call, identity, checks))
        call.on_cancel = task.cancel

    async def _propose_later(
        self,
        kind: Kind,
        request: Any,
        call: AnyCall,
        identity: Identity,
        checks: list[ValueCheck] | None,
    ) -> None:
        """Run the slow validations (`checks`) of a write's values, then propose the write to Raft.
        If `checks` is None, the write's permissions and limits are checked first."""
        user = identity.username
        try:
            if checks is None:
                self._proposals.check_size(kind, request, identity)
                await self._member.reads.readable()
                self._authorize(kind, request, identity)
                branches = self._branches(request)
                checks = self._check_request(branches, self._concerned(branches, user))
            for check in checks:
                await self._check_value(check, user)
            call.on_cancel = None
            concerned = self._concerned(self._branches(request), user)
            self._propose_checked(kind, request, call, identity, concerned)
        except Exception as error:
            call.fail_with(error)

    def _propose_checked(
        self, kind: Kind, request: Any, call: AnyCall, identity: Identity, concerned: Concerned
    ) -> None:
        """Propose a write to Raft, unless it would create or delete too many keys under a limited
        prefix. No other proposal may come between the check and this one."""
        index, queue = self._member.store.index, self._proposals
        for limits, branches in concerned:
            limits.check_deletes(branches, index)
            waiting = chain(queue.new, queue.appended.values(), queue.forwarded.values())
            limits.reserve_keys(branches, index, map(self._accesses_of, waiting))
        queue.propose(kind, request, call, identity)
        if self._may_change_rules(request):
            seconds = self._member.request_timeout_seconds + RELOAD_SECONDS
            self._changing_until = self._now() + seconds
            self._is_active = self.limits_reads = True

    # -- authorization

    def _is_authorized(self, request: Any, identity: Identity) -> bool:
        """Whether the user may make this request, according to this member's possibly outdated auth
        data. Permissions are checked again when the request's Raft entry is applied."""
        if not self._auth.is_enabled:
            return True
        try:
            self._member.applier.auth.checker.permit(identity, request)
        except errors.RequestError:
            return False
        return identity.revision <= self._auth.revision and (
            self._auth.is_admin(identity.username) or not self._may_change_rules(request)
        )

    def _authorize(self, kind: Kind, request: Any, identity: Identity) -> None:
        """Check the user's permissions for a write. Only root may change prefix rules."""
        self._member.applier.check_allowed(kind, request, identity)
        if self._auth.is_enabled and not self._auth.is_admin(identity.username):
            index = self._member.store.index
            for access in self._writes_to_rules(request):
                if access.key.startswith(RULES_PREFIX) or access.count_keys(index, RULES):
                    raise errors.PermissionDenied

    def _may_change_rules(self, request: Any) -> bool:
        if isinstance(request, PlainPut):  # hot
            return request.key.startswith(RULES_PREFIX)
        if isinstance(request, PlainTxn):
            put = request.put
            return (request.deleted if put is None else put.key).startswith(RULES_PREFIX)
        return bool(self._writes_to_rules(request))

    def _writes_to_rules(self, request: Any) -> list[KeyAccess]:
        accesses = chain.from_iterable(self._branches(request))
        return [item for item in accesses if item.kind != READ and item.concerns(RULES)]

    # -- checks

    def _check_request(self, branches: Branches, concerned: Concerned) -> list[ValueCheck]:
        """Check a request against the rate, size and format limits of its prefix rules. Return the
        value checks that are too slow for the event loop."""
        self._take_rates(concerned)
        checks: list[ValueCheck] = [
            (None, key, value) for key, value in _values(branches) if key.startswith(RULES_PREFIX)
        ]
        for limits, selected in concerned:
            for key, value in _values(selected):
                limits.check_size(key, len(value))
                if limits.rule.format is not None or limits.rule.schema is not None:
                    checks.append((limits, key, value))
        if sum(len(key) + len(value) for _, key, value in checks) > INLINE_BYTES_MAX:
            return checks
        return [check for check in checks if not _check_inline(check)]

    async def _check_value(self, check: ValueCheck, user: str) -> None:
        from kvserver.rules.checker import CheckAborted
        from kvserver.rules.rule import BadRule, check_rule, check_value, not_a_rule

        limits, key, value = check
        if limits is None:
            try:
                await self._child().run(user, 0, check_rule, _name(key), value)
            except CheckAborted as error:
                raise not_a_rule(_name(key), str(error)) from None
            return
        try:
            await self._child().run(
                user, len(value), check_value, limits.rule, display_key(key), value
            )
        except CheckAborted as error:
            raise limits.rule.refuse(f"{display_key(key)} can't be checked: {error}") from None
        except BadRule as invalid:
            self._ignore(limits, invalid)

    def _concerned(self, branches: Branches, user: str) -> Concerned:
        if self._now() < self._changing_until:
            self._load()
        rules = [item for item in self._rules.values() if item.rule.user in (None, user)]
        if len(rules) * sum(map(len, branches)) > COMPARISONS_MAX:
            raise errors.TooManyOps
        selected = [(limits, limits.select(branches)) for limits in rules]
        return [item for item in selected if item[1]]

    def _take_rates(self, concerned: Concerned) -> None:
        now = self._now()
        costs: list[tuple[Budget, int]] = []
        for limits, branches in concerned:
            costs += limits.check_rates(branches, now)
        for budget, count in costs:
            budget.take(count)

    def _branches(self, request: Any) -> Branches:
        return branches_of(request, self._member.state.lease_keys)

    def _accesses_of(self, proposal: Proposal) -> list[KeyAccess]:
        return list(chain.from_iterable(self._branches(proposal.request)))

    def _child(self) -> RuleChecker:
        from kvserver.rules.checker import RuleChecker

        if self._checker is None:
            self._checker = RuleChecker()
        return self._checker

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._member.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


def _check_inline(check: ValueCheck) -> bool:
    """Validate a value on the event loop. Return False if its schema check is still to be done."""
    from kvserver.rules.rule import check_rule, check_value

    limits, key, value = check
    if limits is None:
        return check_rule(_name(key), value, skips_schema=True).schema is None
    if limits.rule.schema is None:
        check_value(limits.rule, display_key(key), value)
    return limits.rule.schema is None


def _values(branches: Branches) -> list[tuple[bytes, bytes]]:
    """Return (key, value) for each put in the branches of a request."""
    accesses = chain.from_iterable(branches)
    return [(a.key, a.value) for a in accesses if a.kind == PUT and a.value is not None]


def _name(key: bytes) -> str:
    return display_key(key.removeprefix(RULES_PREFIX))
