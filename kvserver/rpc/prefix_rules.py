"""Rules for prefixes: what clients may store there, how much, and how often they may ask.

A rule is an ordinary key under `keydeck/rules/` whose value is YAML or JSON, for example:

    prefix: /config/
    format: json
    max_value_bytes: 65536
    owner: payments

So rules are replicated, backed up and protected by roles like all keys. Each Keydeck member
enforces them for the requests of its clients. The rules don't apply to keys that are deleted
because their lease has expired. Owner: the event loop; formats and schemas are checked in another
thread.

`rule` is imported only when there is one, because its libraries take a while.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final

from kvserver import errors
from kvserver.observability.logs import Logger
from kvserver.platform.clock import Clock
from kvserver.proto import kv_pb2, rpc_pb2
from kvserver.rpc.access import Access
from kvserver.rpc.in_process import AnyCall, AnyStream
from kvserver.rpc.interceptors import UnaryHandler, parse
from kvserver.rpc.operations import Operation, operations_of
from kvserver.storage.mvcc.range import interval_end
from kvserver.storage.mvcc.store import Store

if TYPE_CHECKING:
    from kvserver.rpc.rule import Rule

RULES_PREFIX: Final = b"keydeck/rules/"
RULES_END: Final = b"keydeck/rules0"
RELOAD_SECONDS: Final = 1.0
"""A rule is enforced so long after it was written, at the latest. The member that a rule is written
through enforces it at once."""

RULES_MAX: Final = 200
"""The event loop reads new rules, so their number is limited."""
CHECKING_THREADS: Final = 2

WRITES: Final[dict[str, Any]] = {
    "Put": rpc_pb2.PutRequest,
    "DeleteRange": rpc_pb2.DeleteRangeRequest,
    "Txn": rpc_pb2.TxnRequest,
}


class Budget:
    """Allows a number of requests per second, and those of one second at once."""

    __slots__ = ("_at", "_left", "per_second")

    def __init__(self, per_second: int, now: float) -> None:
        self.per_second = per_second
        self._left = float(per_second)
        self._at = now

    def take(self, count: int, now: float) -> bool:
        earned = (now - self._at) * self.per_second
        self._left, self._at = min(self._left + earned, self.per_second), now
        if count > self._left:
            return False
        self._left -= count
        return True


class PrefixRules:
    """The rules of the cluster as this member knows them."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        clock: Clock,
        store: Store,
        access: Access,
        log: Logger,
    ) -> None:
        self.is_active = False
        """Whether there is any rule."""
        self._loop = loop
        self._now = clock.monotonic
        self._store = store
        self._access = access
        self._log = log
        self._rules: dict[bytes, Rule] = {}
        self._writes: dict[str, Budget] = {}
        """By rule, as `_reads`."""
        self._reads: dict[str, Budget] = {}
        self._revisions: dict[bytes, Any] = {}
        """Of the rules' keys, as they were read."""
        self._changing_until = 0.0
        """Rules may have been written through this member: it looks at them for each request."""
        self._timer: asyncio.TimerHandle | None = None
        self._threads = ThreadPoolExecutor(CHECKING_THREADS, "rules")

    def start(self) -> None:
        """Load the rules, and again every second."""
        self.load()
        self._timer = self._loop.call_later(RELOAD_SECONDS, self.start)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._threads.shutdown(wait=False, cancel_futures=True)

    def load(self) -> None:
        """Read the rules that have changed from the store."""
        index = self._store.index
        limit = RULES_MAX + index.pending_count(RULES_PREFIX, RULES_END)
        revisions, following = index.page(RULES_PREFIX, RULES_END, limit)
        keys = index.keys(RULES_PREFIX, following or RULES_END)
        found = dict(zip(keys[:RULES_MAX], revisions, strict=False))
        if found != self._revisions:
            for key in self._revisions.keys() - found.keys():
                self._rules.pop(key, None)
                self._limit(_name(key), None)
            for key, revision in found.items():
                if self._revisions.get(key) != revision:
                    self._load_rule(key, self._store.record(revision))
            self._revisions = found
        self.is_active = bool(self._rules) or self._now() < self._changing_until

    def _load_rule(self, key: bytes, record: bytes) -> None:
        from kvserver.rpc.rule import BadRule, parse_rule

        name = _name(key)
        self._limit(name, None)
        try:
            rule = self._rules[key] = parse_rule(name, kv_pb2.KeyValue.FromString(record).value)
            self._limit(name, rule)
        except BadRule as error:  # written through a member that doesn't know rules
            self._rules.pop(key, None)
            self._log.warn("ignoring an invalid rule", rule=name, error=str(error))

    def _limit(self, name: str, rule: Rule | None) -> None:
        """Begin new budgets for a rule, or end those of a rule that is gone."""
        writes = None if rule is None else rule.max_writes_per_second
        reads = None if rule is None else rule.max_reads_per_second
        for budgets, per_second in ((self._writes, writes), (self._reads, reads)):
            budgets.pop(name, None)
            if per_second is not None:
                budgets[name] = Budget(per_second, self._now())

    def guard_read(self, handler: UnaryHandler) -> UnaryHandler:
        """The handler of a Range that first checks the rules."""

        def guarded(call: AnyCall, body: bytes) -> Any:
            if self._reads:  # hot
                self.check_read(call, parse(rpc_pb2.RangeRequest, body))
            return handler(call, body)

        return guarded

    def check_read(self, call: AnyCall | AnyStream, request: rpc_pb2.RangeRequest) -> None:
        """Raises `RequestError` if there have been too many reads."""
        if self._reads:
            self._take_budgets([request], self._access.identity(call).username)

    def guard(self, name: str, handler: UnaryHandler) -> UnaryHandler:
        """The handler of a write that first checks the rules."""
        request_type = WRITES[name]
        is_put = name == "Put"

        def guarded(call: AnyCall, body: bytes) -> Any:
            is_quiet = not self.is_active
            if is_quiet and is_put and _is_put_of_other_key(body):  # hot
                return handler(call, body)
            is_about_rules = body.find(RULES_PREFIX) >= 0  # `in` raises and drops a TypeError
            if is_quiet and not is_about_rules:
                return handler(call, body)
            if is_about_rules:
                self._changing_until = self._now() + RELOAD_SECONDS
                self.is_active = True
            elif self._now() < self._changing_until:
                self.load()
            request, identity = parse(request_type, body), self._access.identity(call)
            slow_checks = self.check(request, identity.username)
            if not slow_checks:
                return handler(call, body)

            def checked(future: asyncio.Future[None]) -> None:
                if not call.cancelled:
                    _go_on(future, call, body, handler)

            checking = self._loop.run_in_executor(self._threads, _run_all, slow_checks)
            checking.add_done_callback(checked)
            return None

        return guarded

    def check(self, request: Any, user: str) -> list[Callable[[], None]]:
        """Raises `RequestError` if a rule forbids the request. Returns the checks that may take
        long."""
        slow_checks: list[Callable[[], None]] = []
        # Which branch of a transaction runs is not known yet: both have to be allowed.
        for operations in _branches(request):
            puts = [each for each in operations if isinstance(each, rpc_pb2.PutRequest)]
            for put in puts:
                if put.key.startswith(RULES_PREFIX):
                    slow_checks.append(_rule_check(put))
            for rule in self._rules.values():
                if rule.user is None or rule.user == user:
                    slow_checks += self._check_puts(rule, puts)
                    self._check_deletes(rule, operations)
            self._take_budgets(operations, user)
        return slow_checks

    def _check_puts(
        self, rule: Rule, puts: Iterable[rpc_pb2.PutRequest]
    ) -> Iterator[Callable[[], None]]:
        index, start = self._store.index, rule.start()
        new_keys = set()
        for put in puts:
            if not put.key.startswith(start):
                continue
            size, key = len(put.value), put.key.decode(errors="backslashreplace")
            if rule.max_value_bytes is not None and size > rule.max_value_bytes:
                raise rule.refuse(
                    f"the value of {key} has {size} bytes, more than {rule.max_value_bytes}"
                )
            if (rule.format or rule.schema is not None) and not put.ignore_value:
                yield _value_check(rule, key, put.value)
            if rule.max_keys is not None and not index.is_live(put.key):
                new_keys.add(put.key)
        if rule.max_keys is not None and new_keys:
            count = index.count(start, _end(start))
            if count + len(new_keys) > rule.max_keys:
                raise rule.refuse(
                    f"{rule.prefix or 'the cluster'} may hold {rule.max_keys} keys and has {count}"
                )

    def _check_deletes(self, rule: Rule, operations: Iterable[Operation]) -> None:
        if rule.max_deletes is None:
            return
        start, end = rule.start(), _end(rule.start())
        count = 0
        for each in operations:
            if isinstance(each, rpc_pb2.DeleteRangeRequest):
                each_end = interval_end(each.key, each.range_end)
                low = max(start, each.key)
                high = min(end, each_end) if end and each_end else end or each_end
                count += self._store.index.count(low, high)
        if count > rule.max_deletes:
            raise rule.refuse(
                f"{count} keys under {rule.prefix or 'the cluster'} would be deleted at once, more "
                f"than {rule.max_deletes}"
            )

    def _take_budgets(self, operations: Iterable[Operation], user: str) -> None:
        reads: list[Operation] = []
        writes: list[Operation] = []
        for each in operations:
            (reads if isinstance(each, rpc_pb2.RangeRequest) else writes).append(each)
        for rule in self._rules.values():
            if rule.user is None or rule.user == user:
                self._take_budget(rule, self._reads, reads, "reads")
                self._take_budget(rule, self._writes, writes, "writes")

    def _take_budget(
        self, rule: Rule, budgets: dict[str, Budget], operations: list[Operation], kind: str
    ) -> None:
        budget = budgets.get(rule.name)
        if budget is None:
            return
        start, end = rule.start(), _end(rule.start())
        count = sum(_concerns(each, start, end) for each in operations)
        if count and not budget.take(count, self._now()):
            refusal = rule.refuse(f"more than {budget.per_second} {kind} per second")
            refusal.code = errors.Code.RESOURCE_EXHAUSTED
            raise refusal


def _is_put_of_other_key(body: bytes) -> bool:
    """Whether the first letter of the key shows that it is no rule. Clients encode the key first:
    its tag, its length, and for a short one its first letter."""
    return len(body) > 2 and body[0] == 0x0A and body[1] < 0x80 and body[2] != RULES_PREFIX[0]


def _rule_check(put: rpc_pb2.PutRequest) -> Callable[[], None]:
    def check() -> None:
        from kvserver.rpc.rule import check_rule

        check_rule(_name(put.key), put.value)

    return check


def _value_check(rule: Rule, key: str, value: bytes) -> Callable[[], None]:
    def check() -> None:
        from kvserver.rpc.rule import check_value

        check_value(rule, key, value)

    return check


def _run_all(checks: list[Callable[[], None]]) -> None:
    for check in checks:
        check()


def _go_on(future: asyncio.Future[None], call: AnyCall, body: bytes, handler: UnaryHandler) -> None:
    """After the checks: run the handler, or refuse the call."""
    try:
        future.result()
        reply = handler(call, body)
    except errors.RequestError as error:
        call.fail(error.code, error.message)
    except Exception as error:
        call.fail(errors.Code.INTERNAL, f"keydeck: the rules can't be checked: {error!r}")
    else:
        if reply is not None:
            call.reply(reply)


def _branches(request: Any) -> list[list[Operation]]:
    """The operations of a request. Nested transactions are counted with both branches."""
    if not isinstance(request, rpc_pb2.TxnRequest):
        return [[request]]
    return [list(operations_of(branch)) for branch in (request.success, request.failure)]


def _concerns(operation: Operation, start: bytes, end: bytes | None) -> bool:
    """Whether the operation may read or write a key of [start, end)."""
    if isinstance(operation, rpc_pb2.PutRequest):
        return operation.key.startswith(start)
    high = interval_end(operation.key, operation.range_end)
    return (end is None or operation.key < end) and (high is None or high > start)


def _end(prefix: bytes) -> bytes | None:
    """The end of the prefix's range; None if there is none."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1]) if kept else None


def _name(key: bytes) -> str:
    return key.removeprefix(RULES_PREFIX).decode(errors="backslashreplace")
