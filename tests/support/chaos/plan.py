"""The faults of a round and their times, derived from the seed."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass

from tests.support.chaos.damage import Damage
from tests.support.chaos.faults import MIXABLE, Fault, FullDisk, Kind
from tests.support.chaos.replacement import Replace

FAULTS_MAX = 3
REPLACE_CHANCE = 0.08
FULL_DISK_CHANCE = 0.06
DAMAGE_CHANCE = 0.3


@dataclass(frozen=True, slots=True)
class Planned:
    """A fault from `begins` to `ends`, in seconds since the start of the round."""

    fault: Fault
    begins: float
    ends: float

    def __str__(self) -> str:
        return f"{self.fault} {self.begins:.1f}-{self.ends:.1f}"


def plan_round(
    rng: random.Random, *, has_disks: bool, mixable: Sequence[Kind] = MIXABLE
) -> list[Planned]:
    """Choose the faults of a round. A third of the rounds have a single fault, so that its effect
    can be measured. The others have up to three, and may also damage files."""
    chance = rng.random()
    if chance < REPLACE_CHANCE:
        return [Planned(Replace("one"), 0.5, 0.5)]
    if chance < REPLACE_CHANCE + FULL_DISK_CHANCE and has_disks:
        return [Planned(FullDisk("one"), 0.5, 3.0)]
    count = rng.choice([1, 2, FAULTS_MAX])
    weights = [weight for weight, _, _ in mixable]
    planned = []
    for _, kind, who in rng.choices(mixable, weights, k=count):
        begins = rng.uniform(0.3, 1.5)
        planned.append(Planned(kind(who), begins, begins + rng.uniform(0.3, 2.5)))
    if count > 1 and rng.random() < DAMAGE_CHANCE:
        begins = rng.uniform(0.1, 2.5)
        damage = Damage(rng.choice(("leader", "minority")))
        planned.append(Planned(damage, begins, begins + rng.uniform(0.0, 1.0)))
    return planned
