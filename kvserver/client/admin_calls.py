"""The client's methods for members, maintenance, users and roles (spec/cluster.md,
spec/maintenance.md, spec/auth.md)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from inspect import iscoroutinefunction
from io import RawIOBase, UnsupportedOperation
from typing import Any, BinaryIO

from kvserver.client.calls import Calls
from kvserver.client.config import Endpoint
from kvserver.client.errors import CallFailed, Denied
from kvserver.client.key_ranges import Text, bounds
from kvserver.client.promotion import check_quota, promote
from kvserver.client.snapshot_download import SnapshotDownload
from kvserver.client.stubs import MethodSelector
from kvserver.client.waiting import SECONDS_MAX, in_thread, monotonic, result_of
from kvserver.proto import auth_pb2
from kvserver.proto import rpc_pb2 as rpc


class ClusterCalls(Calls):
    async def list_members(self, *, serializable: bool = False) -> rpc.MemberListResponse:
        """List the `members`. A `serializable` list needs no quorum, but may be out of date."""
        request = rpc.MemberListRequest(linearizable=not serializable)
        return await self.read(lambda s: s.cluster.MemberList, request)

    async def add_member(
        self, peer_urls: Sequence[str], *, is_learner: bool = False
    ) -> rpc.MemberAddResponse:
        """Add a member, which must then be started. The response has the new `member`."""
        request = rpc.MemberAddRequest(peerURLs=_urls(peer_urls), isLearner=is_learner)
        return await self.write(lambda s: s.cluster.MemberAdd, request)

    async def promote_member(self, member_id: int) -> rpc.MemberPromoteResponse:
        """Make a learner a voter. The call fails if the learner hasn't caught up with the leader,
        or if its database exceeds its quota.

        The request goes to the leader if the leader is reachable, because etcd's followers reject
        a promotion while authentication is enabled."""
        request = rpc.MemberPromoteRequest(ID=member_id)
        seconds = min(self._seconds, SECONDS_MAX)
        deadline = monotonic() + seconds
        await check_quota(self.transport, member_id, seconds)
        if self._endpoint:
            return await self.write(lambda s: s.cluster.MemberPromote, request)
        return await promote(self.transport, request, deadline - monotonic())

    async def update_member(
        self, member_id: int, peer_urls: Sequence[str]
    ) -> rpc.MemberUpdateResponse:
        """Change the URLs at which the other members reach a member."""
        request = rpc.MemberUpdateRequest(ID=member_id, peerURLs=_urls(peer_urls))
        return await self.write(lambda s: s.cluster.MemberUpdate, request)

    async def remove_member(self, member_id: int) -> rpc.MemberRemoveResponse:
        """Remove a member permanently."""
        request = rpc.MemberRemoveRequest(ID=member_id)
        return await self.write(lambda s: s.cluster.MemberRemove, request)

    async def move_leader(self, member_id: int) -> rpc.MoveLeaderResponse:
        """Make a member the leader. Send this request to the current leader, using
        `with_options(endpoint=…)`."""
        request = rpc.MoveLeaderRequest(targetID=member_id)
        return await self.write(lambda s: s.maintenance.MoveLeader, request)

    async def status(self) -> rpc.StatusResponse:
        """Read one member's `version`, `leader` and sizes. `with_options` chooses the member."""
        return await self.read(lambda s: s.maintenance.Status, rpc.StatusRequest())

    async def hash_kv(self, revision: int = 0) -> rpc.HashKVResponse:
        """Read one member's `hash` of the keys and their history up to `revision`."""
        request = rpc.HashKVRequest(revision=revision)
        return await self.read(lambda s: s.maintenance.HashKV, request)

    async def defragment(self) -> rpc.DefragmentResponse:
        """Shrink one member's database. Use `with_options` to choose the member and to set a long
        timeout. This needs no quorum."""
        if self._endpoint is None:
            await self.status()  # waits until a member is reachable
        member = self.with_options(endpoint=self._endpoint or self.transport.endpoint)
        return await member.write(lambda s: s.maintenance.Defragment, rpc.DefragmentRequest())

    async def list_alarms(self) -> rpc.AlarmResponse:
        """List the active `alarms`, each with its `memberID` and its kind, `alarm`."""
        request = rpc.AlarmRequest(action=rpc.AlarmRequest.GET)
        return await self.read(lambda s: s.maintenance.Alarm, request)

    async def disarm_alarm(self, member_id: int, alarm: int | str) -> rpc.AlarmResponse:
        """Clear a member's alarm, `NOSPACE` or `CORRUPT`. If the alarm wasn't active, the
        response's `alarms` is empty."""
        request = rpc.AlarmRequest(action="DEACTIVATE", memberID=member_id, alarm=alarm)  # type: ignore[arg-type]
        return await self.write(lambda s: s.maintenance.Alarm, request)

    async def downgrade(self, action: str, version: str = "") -> rpc.DowngradeResponse:
        """Manage a downgrade of the cluster to `version`, such as 3.6. `action` is `validate`,
        `enable` or `cancel`."""
        request = rpc.DowngradeRequest(action=action.upper(), version=version)
        return await self.write(lambda s: s.maintenance.Downgrade, request)

    async def snapshot(
        self, file: BinaryIO, *, timeout_seconds: float = 3600.0, allow_outdated: bool = False
    ) -> None:
        """Write a backup of one member's database to `file`, and verify its digest. A learner or a
        member without a quorum may lack recent writes, so it needs `allow_outdated`. Choose such a
        member with `with_options`.

        Raises `CallFailed` if the download fails or is damaged, and TypeError if `file` is
        asynchronous. After an exception, the file is incomplete."""
        if iscoroutinefunction(file.write):
            raise TypeError("snapshot needs an ordinary file, not an asynchronous one")
        endpoint = await self._snapshot_endpoint(allow_outdated)
        start = partial(
            SnapshotDownload, self.transport, endpoint, min(timeout_seconds, SECONDS_MAX)
        )
        started = in_thread(start)

        def copy() -> None:
            for chunk in started.result():
                written = file.write(chunk)
                while isinstance(file, RawIOBase) and written is not None and written < len(chunk):
                    written += file.write(chunk[written:])
            # Some file objects, such as uploads, can't be flushed before they are closed.
            with suppress(AttributeError, UnsupportedOperation):
                file.flush()

        def cancel(_: object) -> None:
            if not started.exception():
                started.result().cancel()

        try:
            await result_of(started)
            await result_of(in_thread(copy))
        finally:
            # An open stream blocks etcd's defragmentation, so always cancel the stream. If this
            # call was interrupted, the stream may still be opening: a callback covers that case.
            started.add_done_callback(cancel)

    async def _snapshot_endpoint(self, allow_outdated: bool) -> Endpoint:
        """Choose the member to download a snapshot from."""
        if allow_outdated:
            await self.status()  # waits until the member is reachable
            return self._endpoint or self.transport.endpoint
        # A member without a quorum would send old data. Find one that serves a linearizable read.
        request = rpc.RangeRequest(key=b"\0", count_only=True)
        while True:
            endpoint = self.transport.endpoint
            try:
                await self.read(lambda s: s.kv.Range, request)
            except CallFailed as failure:
                if not isinstance(failure, Denied):
                    failure.add_note("To save a member without a quorum, pass allow_outdated=True.")
                raise
            # Otherwise, the read has failed over to another member.
            if self._endpoint or endpoint == self.transport.endpoint:
                return self._endpoint or endpoint


class AuthCalls(Calls):
    async def auth_status(self) -> rpc.AuthStatusResponse:
        """Read whether authentication is `enabled`. etcd 3.4 doesn't have this call."""
        return await self.read(lambda s: s.auth.AuthStatus, rpc.AuthStatusRequest())

    async def enable_auth(self) -> rpc.AuthEnableResponse:
        """Turn authentication on. The user `root` must exist and have the role `root`."""
        return await self._change_auth(lambda s: s.auth.AuthEnable, rpc.AuthEnableRequest())

    async def disable_auth(self) -> rpc.AuthDisableResponse:
        """Turn authentication off. Users and roles remain."""
        return await self._change_auth(lambda s: s.auth.AuthDisable, rpc.AuthDisableRequest())

    async def list_users(self) -> rpc.AuthUserListResponse:
        """List the names of the `users`."""
        return await self.read(lambda s: s.auth.UserList, rpc.AuthUserListRequest())

    async def get_user(self, name: str) -> rpc.AuthUserGetResponse:
        """Read the names of a user's `roles`."""
        return await self.read(lambda s: s.auth.UserGet, rpc.AuthUserGetRequest(name=name))

    async def add_user(self, name: str, password: str | None) -> rpc.AuthUserAddResponse:
        """Add a user. If `password` is None, the user can sign in only with a client
        certificate."""
        options = auth_pb2.UserAddOptions(no_password=password is None)
        request = rpc.AuthUserAddRequest(name=name, password=password or "", options=options)
        return await self._change_auth(lambda s: s.auth.UserAdd, request)

    async def delete_user(self, name: str) -> rpc.AuthUserDeleteResponse:
        """Delete a user."""
        return await self._change_auth(
            lambda s: s.auth.UserDelete, rpc.AuthUserDeleteRequest(name=name)
        )

    async def change_password(self, name: str, password: str) -> rpc.AuthUserChangePasswordResponse:
        """Change a user's password. Clients that use the old password then fail, including this
        client."""
        request = rpc.AuthUserChangePasswordRequest(name=name, password=password)
        return await self._change_auth(lambda s: s.auth.UserChangePassword, request)

    async def grant_role(self, user: str, role: str) -> rpc.AuthUserGrantRoleResponse:
        """Give a user a role."""
        request = rpc.AuthUserGrantRoleRequest(user=user, role=role)
        return await self._change_auth(lambda s: s.auth.UserGrantRole, request)

    async def revoke_role(self, user: str, role: str) -> rpc.AuthUserRevokeRoleResponse:
        """Take a role from a user."""
        request = rpc.AuthUserRevokeRoleRequest(name=user, role=role)
        return await self._change_auth(lambda s: s.auth.UserRevokeRole, request)

    async def list_roles(self) -> rpc.AuthRoleListResponse:
        """List the names of the `roles`."""
        return await self.read(lambda s: s.auth.RoleList, rpc.AuthRoleListRequest())

    async def get_role(self, name: str) -> rpc.AuthRoleGetResponse:
        """Read a role's permissions. They are in the response's field `perm`."""
        return await self.read(lambda s: s.auth.RoleGet, rpc.AuthRoleGetRequest(role=name))

    async def add_role(self, name: str) -> rpc.AuthRoleAddResponse:
        """Add a role without permissions."""
        return await self._change_auth(lambda s: s.auth.RoleAdd, rpc.AuthRoleAddRequest(name=name))

    async def delete_role(self, name: str) -> rpc.AuthRoleDeleteResponse:
        """Delete a role and take it from its users."""
        return await self._change_auth(
            lambda s: s.auth.RoleDelete, rpc.AuthRoleDeleteRequest(role=name)
        )

    async def grant_permission(
        self,
        role: str,
        access: str,
        key: Text,
        end: Text = b"",
        *,
        prefix: bool = False,
    ) -> rpc.AuthRoleGrantPermissionResponse:
        """Give a role the access `read`, `write` or `readwrite` to a key, a range or a prefix."""
        start, range_end = bounds(key, end, prefix)
        permission = auth_pb2.Permission(permType=access.upper(), key=start, range_end=range_end)
        request = rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)
        return await self._change_auth(lambda s: s.auth.RoleGrantPermission, request)

    async def revoke_permission(
        self, role: str, key: Text, end: Text = b"", *, prefix: bool = False
    ) -> rpc.AuthRoleRevokePermissionResponse:
        """Revoke a role's permission. The keys must be exactly those for which it was granted."""
        start, range_end = bounds(key, end, prefix)
        request = rpc.AuthRoleRevokePermissionRequest(role=role, key=start, range_end=range_end)
        return await self._change_auth(lambda s: s.auth.RoleRevokePermission, request)

    async def _change_auth(self, method: MethodSelector, request: Any) -> Any:
        try:
            return await self.write(method, request)
        finally:
            # Sign in again before the next call, because the token may now be invalid. Every
            # change invalidates older JWTs (spec/auth.md §2). Changing a password or disabling
            # authentication also invalidates simple tokens.
            self.transport.forget_token()


def _urls(urls: Sequence[str]) -> Sequence[str]:
    return [urls] if isinstance(urls, str) else urls
