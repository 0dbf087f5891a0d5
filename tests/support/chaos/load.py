"""Clients that read and write, one call at a time, and record the responses.

A client stays with a member until a call fails, then uses another one. It repeats a failed call
exactly when etcd's Go client does (retries.py).
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Sequence
from time import monotonic, sleep
from typing import Any

import grpc

from kvserver.proto import rpc_pb2 as rpc
from tests.support import grpc_stubs as services
from tests.support.chaos.cluster import ChaosCluster, ChaosMember
from tests.support.clients.retries import Attempts
from tests.support.models.linearizability import Operation
from tests.support.models.linearizability.history import kvs_shown

CALL_SECONDS_MAX = 2.0
SHORT_SECONDS = (0.005, 0.02, 0.2)
SHORT_SHARE = 0.05
"""The fraction of calls with a short deadline, which may pass while the entry is being
replicated."""
ROUNDING_SECONDS = 0.002
"""How long before its deadline grpcio may end a call, because it rounds to milliseconds."""
KEYS = [b"k%02d" % number for number in range(12)]
ALL_KEYS = (b"k", b"l")
PAUSE_SECONDS_MAX = 0.03
FAILURE_PAUSE_SECONDS = 0.05
CLIENTS = 6
READS = (rpc.RangeRequest,)


class CallHistory:
    """All calls with their responses, timed by one clock. Protected by a lock."""

    def __init__(self) -> None:
        self.began = monotonic()
        self._operations: list[Operation] = []
        self._acknowledged = 0
        self._lock = threading.Lock()

    def now(self) -> float:
        return monotonic() - self.began

    def add(self, operation: Operation) -> None:
        with self._lock:
            self._operations.append(operation)
            self._acknowledged += operation.is_acknowledged

    @property
    def acknowledged(self) -> int:
        return self._acknowledged

    def take(self) -> list[Operation]:
        """Return and remove all calls so far."""
        with self._lock:
            taken, self._operations = self._operations, []
        return taken


class Caller:
    """Sends the calls of one client. `member` is the member that receives the next call."""

    def __init__(
        self, name: str, cluster: ChaosCluster, history: CallHistory, rng: random.Random
    ) -> None:
        self.name = name
        self.history = history
        self.rng = rng
        self._cluster = cluster
        self._channels: dict[str, grpc.Channel] = {}
        self._member: ChaosMember | None = None

    @property
    def member(self) -> ChaosMember:
        if self._member is None or self._member not in self._cluster.members:
            self._member = self.rng.choice(self._cluster.members)
        return self._member

    def move_on(self) -> None:
        others = [member for member in self._cluster.members if member is not self._member]
        self._member = self.rng.choice(others) if others else None

    def channel(self) -> grpc.Channel:
        endpoint = self.member.process.endpoint
        if endpoint not in self._channels:
            options = [
                ("grpc.initial_reconnect_backoff_ms", 50),
                ("grpc.min_reconnect_backoff_ms", 50),
                ("grpc.max_reconnect_backoff_ms", 200),
                # Without it, clients of one process would share connections.
                ("grpc.use_local_subchannel_pool", 1),
            ]
            self._channels[endpoint] = grpc.insecure_channel(endpoint, options=options)
        return self._channels[endpoint]

    def call(
        self, pick: Callable[[grpc.Channel], Any], request: Any, seconds: float = CALL_SECONDS_MAX
    ) -> Any:
        """Send a request and record all attempts as one operation; returns the response, or None if
        it failed."""
        invoked = self.history.now()
        attempts = Attempts(request, len(self._cluster.members))
        while True:
            method, member, label = pick(self.channel()), self.member, self.member.label
            try:
                answer = method(request, timeout=invoked + seconds - self.history.now())
                break
            except grpc.RpcError as error:
                is_repeated = attempts.repeats(error.code().name, error.details() or "")
            self.move_on()
            if is_repeated:
                sleep(attempts.backoff_seconds)
            if not is_repeated or self.history.now() >= invoked + seconds - ROUNDING_SECONDS:
                if not isinstance(request, READS):
                    self._note_failure(label, request, invoked, attempts.is_refused)
                return None
        completed = self.history.now()
        if member.label != label:
            label = f"{label} or {member.label} {invoked}"
        self.history.add(Operation(self.name, label, request, invoked, completed, answer))
        return answer

    def _note_failure(self, label: str, request: Any, invoked: float, refused: bool) -> None:
        ended = self.history.now() if refused else None
        self.history.add(Operation(self.name, label, request, invoked, ended, is_refused=refused))

    def close(self) -> None:
        for channel in self._channels.values():
            channel.close()


class Client(threading.Thread):
    """Sends random requests until `stopping` is set."""

    def __init__(self, caller: Caller, stopping: threading.Event, short_share: float) -> None:
        super().__init__(name=caller.name, daemon=True)
        self.succeeded = 0
        self._short_share = short_share
        self._caller = caller
        self._rng = caller.rng
        self._stopping = stopping
        self._number = 0
        self._seen: dict[bytes, int] = {}

    def run(self) -> None:
        try:
            while not self._stopping.is_set():
                pick, request = self._random_request()
                answer = self._caller.call(pick, request, self._timeout_seconds())
                if answer is None:
                    self._stopping.wait(FAILURE_PAUSE_SECONDS)
                    continue
                self.succeeded += 1
                self._learn(answer)
                self._stopping.wait(self._rng.random() * PAUSE_SECONDS_MAX)
        finally:
            self._caller.close()

    def _timeout_seconds(self) -> float:
        is_short = self._rng.random() < self._short_share
        return self._rng.choice(SHORT_SECONDS) if is_short else CALL_SECONDS_MAX

    def _learn(self, answer: Any) -> None:
        for kv in kvs_shown(answer):
            self._seen[kv.key] = kv.mod_revision

    def _value(self) -> bytes:
        self._number += 1
        return f"{self._caller.name}-{self._number}".encode()

    def _random_request(self) -> tuple[Callable[[grpc.Channel], Any], Any]:
        rng = self._rng.random()
        key = self._rng.choice(KEYS)
        if rng < 0.30:
            return _put, rpc.PutRequest(key=key, value=self._value(), prev_kv=rng < 0.1)
        if rng < 0.45:
            return _txn, self._swap(key)
        if rng < 0.55:
            return _txn, self._pair(key, self._rng.choice(KEYS))
        if rng < 0.62:
            end = self._rng.choice([b"", b"", self._rng.choice(KEYS)])
            request = rpc.DeleteRangeRequest(key=key, range_end=end, prev_kv=rng < 0.59)
            return _delete, request
        is_local = self._rng.random() < 0.4
        if rng < 0.85:
            return _range, rpc.RangeRequest(key=key, serializable=is_local)
        first, end = ALL_KEYS
        return _range, rpc.RangeRequest(key=first, range_end=end, serializable=is_local)

    def _swap(self, key: bytes) -> rpc.TxnRequest:
        """Return a transaction that changes a key only if it hasn't changed since this client read
        it."""
        put = rpc.PutRequest(key=key, value=self._value())
        seen = self._seen.get(key, 0)
        return rpc.TxnRequest(
            compare=[rpc.Compare(key=key, target=rpc.Compare.MOD, mod_revision=seen)],
            success=[rpc.RequestOp(request_put=put)],
            failure=[rpc.RequestOp(request_range=rpc.RangeRequest(key=key))],
        )

    def _pair(self, put_key: bytes, deleted_key: bytes) -> rpc.TxnRequest:
        """Return a transaction that puts one key and deletes another."""
        put = rpc.PutRequest(key=put_key, value=self._value())
        ops = [rpc.RequestOp(request_put=put)]
        if put_key != deleted_key:
            gone = rpc.DeleteRangeRequest(key=deleted_key, prev_kv=True)
            ops.append(rpc.RequestOp(request_delete_range=gone))
        return rpc.TxnRequest(success=ops)


def _put(channel: grpc.Channel) -> Any:
    return services.KVStub(channel).Put


def _txn(channel: grpc.Channel) -> Any:
    return services.KVStub(channel).Txn


def _delete(channel: grpc.Channel) -> Any:
    return services.KVStub(channel).DeleteRange


def _range(channel: grpc.Channel) -> Any:
    return services.KVStub(channel).Range


def start_clients(
    cluster: ChaosCluster,
    history: CallHistory,
    seed: int,
    stopping: threading.Event,
    short_share: float = SHORT_SHARE,
) -> Sequence[Client]:
    clients = [
        Client(
            Caller(f"c{n}.{seed}", cluster, history, random.Random(seed * 100 + n)),
            stopping,
            short_share,
        )
        for n in range(CLIENTS)
    ]
    for client in clients:
        client.start()
    return clients
