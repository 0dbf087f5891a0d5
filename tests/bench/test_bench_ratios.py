"""The arithmetic of the benchmark's tables."""

from bench.ratios import Rounds, in_turn
from tests.support.members.servers import ETCD, KEYDECK


def test_ratio_is_the_median_of_the_rounds_ratios_with_their_spread() -> None:
    rounds = Rounds()
    for etcd, keydeck in ((100, 300), (400, 200), (10, 15)):
        rounds.add(ETCD, etcd)
        rounds.add(KEYDECK, keydeck)
    assert rounds.ratio() == "1.50 (0.50 to 3.00)"
    assert (rounds.in_median_round(ETCD), rounds.in_median_round(KEYDECK)) == (10, 15)


def test_servers_take_turns_at_running_first() -> None:
    assert [in_turn(number)[0] for number in range(3)] == [ETCD, KEYDECK, ETCD]
