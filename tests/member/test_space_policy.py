"""The remedy for each state of a database's space."""

import pytest

from kvserver.member.maintenance.space_policy import Remedy, Sizes, choose_remedy


@pytest.mark.parametrize(
    ("megabytes", "state", "expected"),
    [
        ((90, 1, 0, 1000), "", Remedy.NONE),
        ((300, 100, 0, 1000), "", Remedy.DEFRAGMENT_IN_TURN),
        ((850, 700, 0, 1000), "", Remedy.NONE),
        ((850, 700, 0, 1000), "caught up", Remedy.DEFRAGMENT_NOW),
        ((750, 600, 0, 1000), "caught up", Remedy.NONE),
        ((950, 700, 0, 1000), "", Remedy.NONE),
        ((950, 700, 0, 1000), "stopped", Remedy.DEFRAGMENT_NOW),
        ((950, 940, 0, 1000), "stopped", Remedy.DEFRAGMENT_AFTER_COMPACTION),
        ((850, 700, 0, 1000), "stopped", Remedy.NONE),
        ((850, 700, 0, 1000), "alarm", Remedy.CLEAR_ALARM),
        ((850, 700, 200, 1000), "alarm", Remedy.DEFRAGMENT_NOW),
        ((1000, 950, 0, 1000), "alarm", Remedy.DEFRAGMENT_AFTER_COMPACTION),
        ((1000, 950, 0, -1), "alarm", Remedy.CLEAR_ALARM),
    ],
)
def test_remedy_follows_from_the_sizes(megabytes: tuple, state: str, expected: Remedy) -> None:
    sizes = Sizes(*(size * 10**6 for size in megabytes))
    flags = {"has_alarm": state == "alarm", "has_caught_up": state == "caught up"}
    flags["is_in_reserve"] = state == "stopped"
    assert choose_remedy(sizes, 100 * 10**6, **flags) is expected
