"""Defines the four roles that a console account can have on a cluster. Each role has all rights of
the lower ones."""

from enum import IntEnum


class Role(IntEnum):
    VIEWER = 1  # read, watch
    EDITOR = 2  # keys, leases
    OPERATOR = 3  # members, compaction, defragmentation, alarms, snapshots
    ADMIN = 4  # users, roles, connections

    @property
    def label(self) -> str:
        return self.name.lower()
