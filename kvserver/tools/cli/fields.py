"""Formats responses for `--write-out=fields`, with one line `"Name" : value` for each field.

The output matches etcdctl's (spec/tools.md §1). Each `*_fields` function yields lines without
newlines. With `is_hex`, the IDs of clusters, members and leases are printed in hexadecimal.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from kvserver.proto import auth_pb2, kv_pb2, rpc_pb2
from kvserver.tools.cli.printing import quoted


def header_fields(header: rpc_pb2.ResponseHeader, is_hex: bool) -> Iterator[str]:
    yield f'"ClusterID" : {_id(header.cluster_id, is_hex)}'
    yield f'"MemberID" : {_id(header.member_id, is_hex)}'
    if header.revision > 0:
        yield f'"Revision" : {header.revision}'
    yield f'"RaftTerm" : {header.raft_term}'


def _id(number: int, is_hex: bool) -> str:
    return f"{number:x}" if is_hex else str(number)


def lease_text(number: int, is_hex: bool = True) -> str:
    return f"{number:016x}" if is_hex else str(number)


def key_fields(kv: kv_pb2.KeyValue, is_hex: bool, prefix: str = "") -> Iterator[str]:
    yield f'"{prefix}Key" : {quoted(kv.key)}'
    yield f'"{prefix}CreateRevision" : {kv.create_revision}'
    yield f'"{prefix}ModRevision" : {kv.mod_revision}'
    yield f'"{prefix}Version" : {kv.version}'
    yield f'"{prefix}Value" : {quoted(kv.value)}'
    yield f'"{prefix}Lease" : {lease_text(kv.lease, is_hex)}'


def range_fields(response: rpc_pb2.RangeResponse, is_hex: bool) -> Iterator[str]:
    yield from header_fields(response.header, is_hex)
    for kv in response.kvs:
        yield from key_fields(kv, is_hex)
    yield f'"More" : {_bool_text(response.more)}'
    yield f'"Count" : {response.count}'


def put_fields(response: rpc_pb2.PutResponse, is_hex: bool) -> Iterator[str]:
    yield from header_fields(response.header, is_hex)
    if response.HasField("prev_kv"):
        yield from key_fields(response.prev_kv, is_hex, "Prev")


def delete_fields(response: rpc_pb2.DeleteRangeResponse, is_hex: bool) -> Iterator[str]:
    yield from header_fields(response.header, is_hex)
    yield f'"Deleted" : {response.deleted}'
    for kv in response.prev_kvs:
        yield from key_fields(kv, is_hex, "Prev")


def txn_fields(response: rpc_pb2.TxnResponse, is_hex: bool) -> Iterator[str]:
    yield from header_fields(response.header, is_hex)
    yield f'"Succeeded" : {_bool_text(response.succeeded)}'
    for operation in response.responses:
        if operation.HasField("response_range"):
            yield from range_fields(operation.response_range, is_hex)
        elif operation.HasField("response_put"):
            yield from put_fields(operation.response_put, is_hex)
        else:
            yield from delete_fields(operation.response_delete_range, is_hex)


def watch_fields(
    header: rpc_pb2.ResponseHeader, events: Iterable[kv_pb2.Event], is_hex: bool
) -> Iterator[str]:
    yield from header_fields(header, is_hex)
    for event in events:
        yield f'"Type" : {kv_pb2.Event.EventType.Name(event.type)}'
        if event.HasField("prev_kv"):
            yield from key_fields(event.prev_kv, is_hex, "Prev")
        yield from key_fields(event.kv, is_hex)


def lease_fields(
    header: rpc_pb2.ResponseHeader, lease: int, ttl: int, is_hex: bool
) -> Iterator[str]:
    yield from header_fields(header, is_hex)
    yield f'"ID" : {lease_text(lease, is_hex)}'
    yield f'"TTL" : {ttl}'


def lease_list_fields(response: rpc_pb2.LeaseLeasesResponse, is_hex: bool) -> Iterator[str]:
    yield from header_fields(response.header, is_hex)
    for lease in response.leases:
        yield f'"ID" : {lease_text(lease.ID, is_hex)}'


def member_fields(response: rpc_pb2.MemberListResponse, is_hex: bool) -> Iterator[str]:
    yield from header_fields(response.header, is_hex)
    for member in response.members:
        yield f'"ID" : {_id(member.ID, is_hex)}'
        yield f'"Name" : {quoted(member.name)}'
        yield from (f'"PeerURL" : {quoted(url)}' for url in member.peerURLs)
        yield from (f'"ClientURL" : {quoted(url)}' for url in member.clientURLs)
        yield f'"IsLearner" : {_bool_text(member.isLearner)}'
        yield ""


def status_fields(endpoint: str, status: rpc_pb2.StatusResponse, is_hex: bool) -> Iterator[str]:
    yield from header_fields(status.header, is_hex)
    yield f'"Version" : {quoted(status.version)}'
    yield f'"StorageVersion" : {quoted(status.storageVersion)}'
    yield f'"DBSize" : {status.dbSize}'
    yield f'"DBSizeInUse" : {status.dbSizeInUse}'
    yield f'"DBSizeQuota" : {status.dbSizeQuota}'
    yield f'"Leader" : {status.leader}'
    yield f'"IsLearner" : {_bool_text(status.isLearner)}'
    yield f'"RaftIndex" : {status.raftIndex}'
    yield f'"RaftAppliedIndex" : {status.raftAppliedIndex}'
    yield f'"Errors" : [{" ".join(status.errors)}]'
    yield f'"Endpoint" : {quoted(endpoint)}'
    yield f'"DowngradeTargetVersion" : {quoted(status.downgradeInfo.targetVersion)}'
    yield f'"DowngradeEnabled" : {_bool_text(status.downgradeInfo.enabled)}'
    yield ""


def hash_fields(endpoint: str, response: rpc_pb2.HashKVResponse, is_hex: bool) -> Iterator[str]:
    yield from header_fields(response.header, is_hex)
    yield f'"Endpoint" : {quoted(endpoint)}'
    yield f'"Hash" : {response.hash}'
    yield f'"HashRevision" : {response.hash_revision}'
    yield ""


def alarm_fields(response: rpc_pb2.AlarmResponse, is_hex: bool) -> Iterator[str]:
    yield from header_fields(response.header, is_hex)
    for alarm in response.alarms:
        yield f'"MemberID" : {_id(alarm.memberID, is_hex)}'
        yield f'"AlarmType" : {rpc_pb2.AlarmType.Name(alarm.alarm)}'
        yield ""


def role_fields(response: rpc_pb2.AuthRoleGetResponse, is_hex: bool) -> Iterator[str]:
    yield from header_fields(response.header, is_hex)
    for permission in response.perm:
        yield f'"PermType" :  {auth_pb2.Permission.Type.Name(permission.permType)}'
        yield f'"Key" : {quoted(permission.key)}'
        yield f'"RangeEnd" : {quoted(permission.range_end)}'


def role_list_fields(response: rpc_pb2.AuthRoleListResponse, is_hex: bool) -> Iterator[str]:
    yield from header_fields(response.header, is_hex)
    yield '"Roles" :' + "".join(f" {quoted(role)}" for role in response.roles)


def _bool_text(value: bool) -> str:
    return "true" if value else "false"
