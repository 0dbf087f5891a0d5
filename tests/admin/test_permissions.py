"""The user whose permissions are checked before a write."""

from __future__ import annotations

from dataclasses import replace

from kvserver.admin.permissions import user_of
from kvserver.client import ClientConfig, Endpoint
from tests.support.access.certificates import Authority


def test_user_is_the_given_name_or_else_the_common_name_and_unknown_with_a_token() -> None:
    anonymous = ClientConfig((Endpoint("localhost", 2379),))
    identity = Authority().issue_client("alice")
    certified = replace(anonymous, tls_certificate=identity.certificate, tls_key=identity.key)
    assert user_of(anonymous) == ""
    assert user_of(certified) == "alice"
    assert user_of(replace(certified, user="bea")) == "bea"
    assert user_of(replace(certified, token="external")) == ""
