"""Finds out how users authenticate. etcd's API reports some of that only in a login's error."""

from __future__ import annotations

from kvserver.admin.auth_status import auth_status
from kvserver.auth.identity import PROBE_PASSWORD
from kvserver.client import CallFailed, Client
from kvserver.errors import AuthFailed, AuthNotEnabled, Code
from kvserver.proto import rpc_pb2

NO_PASSWORD = "auth: authentication failed, password was given for no password user"


def is_auth_enabled(client: Client) -> bool:
    """Whether authentication is enabled. Raises `CallFailed`."""
    try:
        return auth_status(client).enabled
    except CallFailed as failure:
        if failure.code is not Code.UNIMPLEMENTED:
            raise
    return _checks_logins(client)  # etcd 3.4


def _checks_logins(client: Client) -> bool:
    try:
        login_error(client, "", "")
    except CallFailed as failure:
        if failure.message != AuthNotEnabled.message:
            raise
        return False
    return True


def has_password(client: Client, user: str) -> bool:
    """Whether an existing user has a password. Needs authentication to be enabled. Raises
    `CallFailed`."""
    return login_error(client, user, PROBE_PASSWORD) != NO_PASSWORD


def login_error(client: Client, user: str, password: str) -> str:
    """Return the message with which the cluster rejects a password, or "" if it is correct. Raises
    `CallFailed` after any other error."""
    request = rpc_pb2.AuthenticateRequest(name=user, password=password)
    try:
        client.read(lambda stubs: stubs.auth.Authenticate, request)
    except CallFailed as failure:
        if failure.message not in (NO_PASSWORD, AuthFailed.message):
            raise
        return failure.message
    return ""
