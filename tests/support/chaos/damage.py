"""Damage to the files of members, which must then repair themselves."""

from __future__ import annotations

import os
from pathlib import Path

from kvserver.app.recovery.repair import REPAIRS_MAX
from tests.support.chaos.cluster import ChaosMember
from tests.support.chaos.faults import FaultContext, Kill
from tests.support.storage.damage import KINDS, damage_file


class Damage(Kill):
    """Damage one file of each target, shortly before or after it is killed. A round has at most one
    such fault, so that a majority stays intact. `pattern` and `kind` are random by default."""

    def __init__(self, who: str = "one", pattern: str = "", kind: str = "") -> None:
        super().__init__(who)
        self._pattern = pattern
        self._kind = kind

    def makes_unreachable(self) -> bool:
        return False

    def inject(self, context: FaultContext) -> None:
        for member in self.targets:
            if not member.is_etcd and member.damages < REPAIRS_MAX:
                member.damages += 1
                self._damage(context, member)

    def _damage(self, context: FaultContext, member: ChaosMember) -> None:
        """A power loss must not hide damage to the WAL's end (docs/guides/damage.md).
        So the record of that end is synced, and a member that is down keeps its WAL."""
        rng, directory = context.rng, member.process.data_dir / "member"
        patterns = ["**/*", "wal/*.wal", "snap/db"] if member.process.running() else ["snap/*"]
        if member.disk is not None:
            member.disk.restore_power()
        with (directory / "keydeck.wal-end").open("rb") as end:
            if rng.random() < 0.5:
                member.kill()
            paths = directory.glob(self._pattern or rng.choice(patterns))
            path = rng.choice(sorted(filter(_is_lasting, paths)))
            kind = self._kind or rng.choice(KINDS)
            context.note(f"  {kind} in {path.relative_to(directory)} of {member.label}")
            damage_file(path, kind, rng)
            context.wait(rng.choice((0.0, 0.3)))
            member.kill()
            os.fsync(end.fileno())


def _is_lasting(path: Path) -> bool:
    is_in_use = "tmp" not in path.name and not path.name.endswith((".snap.db", ".damaged"))
    return is_in_use and path.is_file()
