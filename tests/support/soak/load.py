"""Clients that use a cluster as Kubernetes does, and a person who uses its console."""

from __future__ import annotations

import random
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from time import monotonic

from kvserver.client import Compacted, Delete, Event, Get, Put
from kvserver.client.txn import unchanged
from kvserver.client.watch_stream import WatchStream
from kvserver.proto.rpc_pb2 import WatchCreateRequest
from tests.console.support.admin_session import AdminSession
from tests.support.members.clusters import SECONDS_MAX
from tests.support.soak.deployment import Deployment

OBJECTS_PER_WRITER = 200
BURST = 10
"""The transactions that a writer sends in a row."""
LEASE_SECONDS = 20
PODS, EVENTS = "/registry/pods/", b"/registry/events/"
PAGES = (
    *("", "/overview/over-time", "/members/clients", "/leases", "/maintenance"),
    *(f"/keys?prefix={PODS}", f"/keys?prefix={PODS}&show=list", "/history", "/alerts"),
)
_all_keys = partial(WatchCreateRequest, key=b"\0", range_end=b"\0")
PARTS = (
    *("create", "update", "delete", "list", "renewal", "expiry", "compaction"),
    *("watcher", "connection", "page", "live watch"),
)
"""The names under which `Load.done` counts."""


class Load:
    """Threads that send `rate` transactions a second, and other requests in proportion, until
    `stop` is called. They continue after a failure."""

    def __init__(self, stack: ExitStack, system: Deployment, rate: float, period: float) -> None:
        self.done, self.failures = Counter[str](), Counter[str]()
        self.latencies: list[float] = []
        """The seconds that each transaction took."""
        self.clients = [stack.enter_context(system.client(number)) for number in range(3)]
        self.watched = [1, 1, 1]
        """The last revision of each member's long-lived watcher."""
        self._system, self._stack = system, stack
        self._stopping = threading.Event()
        self._threads: list[threading.Thread] = []
        self._compact_to = 0
        self._admin = stack.enter_context(AdminSession(system.console))
        stack.callback(self.stop)
        for number in range(3):
            self._every(1, self._follow, number)
        self._threads.clear()  # these end with their streams
        for number in range(3):
            self._every(3 * BURST / rate, self._write_burst, number, {})
            self._every(1, self._watch_briefly, number, 150 / rate)
        self._every(40 / rate, self._connect)
        self._every(50 / rate, self._use_leases)
        self._every(750 / rate, self._list)
        self._every(150 / rate, self._open_page)
        self._every(750 / rate, self._watch_in_console)
        self._every(period, self._compact)

    def stop(self) -> None:
        """End all but the long-lived watchers."""
        self._stopping.set()
        for thread in self._threads:
            thread.join(SECONDS_MAX)

    def _every(self, seconds: float, action: Callable[..., None], *arguments: object) -> None:
        def repeat() -> None:
            due = monotonic()
            while not self._stopping.wait(due - monotonic()):
                self._try(partial(action, *arguments))
                due = max(due + seconds, monotonic() - 1)  # a pause causes no long burst

        self._threads.append(threading.Thread(target=repeat, daemon=True))
        self._threads[-1].start()

    def _try(self, action: partial[None]) -> None:
        try:
            action()
        except Exception as error:
            self.failures[f"{action.func.__name__.strip('_')}: {error!r}"] += 1

    def _write_burst(self, number: int, revisions: dict[bytes, int]) -> None:
        for _ in range(BURST):
            self._write(number, revisions)

    def _write(self, number: int, revisions: dict[bytes, int]) -> None:
        """Create, update or delete an object. `revisions` has those of this writer."""
        is_full = len(revisions) == OBJECTS_PER_WRITER
        if not revisions or (not is_full and random.random() < 0.5):
            part, key = "create", f"{PODS}{number}/{random.getrandbits(64):x}".encode()
        else:
            part = "delete" if random.random() < 0.1 else "update"
            key = random.choice(list(revisions))
        value = random.randbytes(random.randint(1000, 20_000))
        operation, began = Delete(key) if part == "delete" else Put(key, value), monotonic()
        guard = unchanged(key, revisions.pop(key, 0))
        response = self.clients[number].txn([guard], [operation], [Get(key)])
        self.latencies.append(monotonic() - began)
        assert response.succeeded, "an object doesn't have the revision of its last write"
        if part != "delete":
            revisions[key] = response.header.revision
        self.done[part] += 1

    def _list(self) -> None:
        with suppress(Compacted):  # Kubernetes starts again, too
            if list(random.choice(self.clients).iterate(PODS, page_keys=100)):
                self.done["list"] += 1

    def _use_leases(self) -> None:
        """Write an event whose lease expires, and a key whose lease is renewed and revoked."""
        client = random.choice(self.clients)
        expiring, renewed = (client.grant_lease(LEASE_SECONDS).ID for _ in range(2))
        client.put(b"%s%x" % (EVENTS, expiring), bytes(1000), lease=expiring)
        client.put(f"/registry/masterleases/{renewed:x}", "address", lease=renewed)
        assert client.renew_lease(renewed).TTL > 0, "a lease has ended early"
        client.revoke_lease(renewed)
        self.done["renewal"] += 1

    def _compact(self) -> None:
        """Compact to the revision of the previous call, as an apiserver does."""
        revision, self._compact_to = self._compact_to, min(self.watched)
        if 1 < revision < self._compact_to:
            self.clients[0].compact(revision)
            self.done["compaction"] += 1

    def _open_stream(self, number: int) -> WatchStream:
        client = self.clients[number]
        stream = WatchStream(client.transport, client.config.endpoints[0])
        return self._stack.enter_context(closing(stream))

    def _follow(self, number: int) -> None:
        stream = self._open_stream(number)
        stream.create(_all_keys(start_revision=self.watched[number] + 1, prev_kv=True))
        for response in stream:
            assert not response.canceled, "a long-lived watcher was cancelled"
            for event in response.events:
                revision, due = event.kv.mod_revision, self.watched[number] + 1
                assert revision == due, f"got revision {revision} instead of {due}"
                self.watched[number] = revision
                if not number and event.type == Event.DELETE and event.kv.key.startswith(EVENTS):
                    self.done["expiry"] += 1

    def _watch_briefly(self, number: int, pause_seconds: float) -> None:
        """On a stream that stays open, create watchers and cancel each after its first events."""
        stream = self._open_stream(number)
        while not self._stopping.wait(pause_seconds):
            stream.create(_all_keys(start_revision=min(self.watched)))
            stream.cancel(next(r for r in stream if r.events or r.compact_revision).watch_id)
            next(response for response in stream if response.canceled)
            self.done["watcher"] += 1

    def _connect(self) -> None:
        """Connect, watch a key, write it, and disconnect without cancelling the watcher."""
        with self._system.client(self.done["connection"]) as client:
            watch = client.watch("/registry/minions/node")
            client.put("/registry/minions/node", bytes(1000))
            assert watch.get(SECONDS_MAX), "a new watcher got no event"
        self.done["connection"] += 1

    def _open_page(self) -> None:
        self._admin.page(PAGES[self.done["page"] % len(PAGES)])
        self.done["page"] += 1

    def _watch_in_console(self) -> None:
        """Open the watch page, and leave it after it has shown changes a few times."""
        with self._admin.watch(PODS) as socket:
            frames = 0
            while frames < 3 and not self._stopping.is_set():
                with suppress(TimeoutError):
                    frames += 'class="moment"' in socket.recv(1)
                    socket.send('{"ack": 1}')
        self.done["live watch"] += frames == 3
