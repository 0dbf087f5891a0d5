"""The sample data that a new console offers: the configuration and the services of a small shop."""

from __future__ import annotations

import json
from collections.abc import Sequence

from kvserver.admin.kubernetes_objects.objects import encode
from kvserver.client.key_ranges import prefix_range
from kvserver.client.txn import Compare, Delete, Put, Txn, unchanged

PREFIX = b"/keydeck-sample/"
LEASE_SECONDS = (3600, 8 * 3600, 24 * 3600)
"""The TTLs of the leases: two for service instances, and one for the lock."""


def _put(name: str, value: str | dict[str, object], lease: int = 0) -> Put:
    text = value if isinstance(value, str) else json.dumps(value, indent=2) + "\n"
    return Put(PREFIX + name.encode(), text.encode(), lease)


def _payments(environment: str, retries: int, timeout_ms: int) -> Put:
    settings = {"currency": "EUR", "retries": retries, "timeout_ms": timeout_ms}
    return _put(f"config/{environment}/payments.json", settings)


def _put_compact_json(name: str, value: dict[str, object]) -> Put:
    """Return a put whose value is JSON on one line, as programs usually write it."""
    return _put(name, json.dumps(value, separators=(",", ":")))


def _database_settings(max_connections: int) -> Put:
    postgresql = {"parameters": {"work_mem": "4MB", "max_connections": max_connections}}
    return _put_compact_json(
        "postgres/config", {"ttl": 30, "loop_wait": 10, "postgresql": postgresql}
    )


def _database_member(number: int, role: str) -> Put:
    url = f"postgres://192.0.2.3{number}:5432/postgres"
    return _put_compact_json(f"postgres/members/pg{number}", {"conn_url": url, "role": role})


def _deployment(replicas: int) -> Put:
    """A Kubernetes object as the apiserver stores it."""
    content = {"metadata": {"name": "checkout"}, "spec": {"replicas": replicas}}
    value = encode({"apiVersion": "apps/v1", "kind": "Deployment", **content})
    return Put(PREFIX + b"deployments/checkout", value)


def _initial_keys(leases: Sequence[int]) -> tuple[Put, ...]:
    checkout, search, lock = leases
    return (
        _payments("prod", 3, 2000),
        _put("config/prod/database.yaml", "host: db.prod.example\nport: 5432\npool_size: 20\n"),
        _put("config/prod/flags/new-checkout", "false"),
        _put("config/prod/flags/gift-cards", "true"),
        _put("config/prod/banner", "Free shipping this weekend"),
        _payments("staging", 5, 1500),
        _put(
            "config/staging/database.yaml", "host: db.staging.example\nport: 5432\npool_size: 5\n"
        ),
        _put("config/staging/flags/new-checkout", "true"),
        _put("config/staging/flags/gift-cards", "true"),
        _put("services/checkout/checkout-1", {"host": "192.0.2.11", "port": 8080}, checkout),
        _put("services/search/search-1", {"host": "192.0.2.21", "port": 9200}, search),
        _put(f"locks/db-migration/{lock:x}", "checkout-1", lock),
        _database_settings(100),
        _deployment(3),
        _database_member(1, "primary"),
        _database_member(2, "replica"),
    )


def later_changes() -> tuple[Put | Delete, ...]:
    """The writes that give the keys a history."""
    return (
        _payments("prod", 5, 2000),
        _database_settings(200),
        _deployment(5),
        Delete(PREFIX + b"config/prod/banner"),
        _put("config/prod/database.yaml", "host: db.prod.example\nport: 5432\npool_size: 40\n"),
        _payments("prod", 5, 1500),
        _put("config/prod/flags/new-checkout", "true"),
    )


def creation(leases: Sequence[int]) -> Txn:
    """Return the transaction that creates all keys, if the prefix is empty."""
    is_empty = Compare(PREFIX, "create", "=", 0, prefix_range(PREFIX).end)
    return Txn((is_empty,), _initial_keys(leases))


def change(operation: Put | Delete, mod_revision: int) -> Txn:
    """Return the transaction that runs `operation` if its key still has `mod_revision`."""
    return Txn((unchanged(operation.key, mod_revision),), (operation,))


def removal(leases: Sequence[int]) -> Txn:
    """Return the transaction that deletes the sample's keys by name, so that other keys under the
    prefix stay."""
    return Txn(then=tuple(Delete(put.key) for put in _initial_keys(leases)))
