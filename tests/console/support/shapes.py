"""Values in the form in which Patroni and kube-apiserver write them."""

from __future__ import annotations

import json

from kvserver.admin.kubernetes_objects.objects import encode


def _one_line(content: object) -> bytes:
    return json.dumps(content, separators=(",", ":")).encode()


def patroni_member(xlog_location: int) -> bytes:
    """A heartbeat whose only change is near the end of a long line."""
    addresses = {
        "conn_url": "postgres://192.0.2.1:5432/postgres",
        "api_url": "http://192.0.2.1:8008/patroni",
    }
    state = {"state": "running", "role": "primary", "xlog_location": xlog_location, "timeline": 1}
    return _one_line(addresses | state)


def patroni_config(max_connections: int) -> bytes:
    postgresql = {"use_pg_rewind": True, "parameters": {"max_connections": max_connections}}
    return _one_line({"ttl": 30, "loop_wait": 10, "retry_timeout": 10, "postgresql": postgresql})


def node_lease(second: int) -> bytes:
    spec = {"holderIdentity": "node-1", "renewTime": f"2026-03-02T18:20:{second % 60:02}.000000Z"}
    return encode({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "spec": spec})


def deployment(replicas: int) -> bytes:
    pod = {"spec": {"containers": [{"name": "web", "image": "shop/web:1.4"}]}}
    content = {"metadata": {"name": "web"}, "spec": {"replicas": replicas, "template": pod}}
    return encode({"apiVersion": "apps/v1", "kind": "Deployment", **content})
