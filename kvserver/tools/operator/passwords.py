"""Tracks the password of a cluster's root user (spec/operator.md R16). It does no I/O.

Changing a password needs the old one, which the user's Secret no longer has. So the operator
records in a separate Secret every password that the cluster may have."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Passwords:
    wanted: str
    """The password in `spec.auth.rootSecret`; empty if there is none."""
    recorded: Mapping[str, bytes]
    """The content of the operator's Secret."""

    def candidates(self, last_used: str) -> list[str]:
        """Return the passwords to try, in order. An empty one means not to sign in."""
        known = [self.wanted, *(value.decode() for value in self.recorded.values())]
        unique = dict.fromkeys(password for password in known if password)
        return sorted(unique, key=lambda password: password != last_used) or [""]

    def to_record(self, accepted: str) -> dict[str, bytes]:
        """Return the content for the operator's Secret, given the password that the cluster has
        just accepted. It must be stored before the password is changed to `wanted`."""
        return {"current": accepted.encode(), "next": (self.wanted or accepted).encode()}
