"""Only one proposal of the NOSPACE alarm is in flight at a time."""

from unittest.mock import Mock

import pytest

from kvserver import errors
from kvserver.member.maintenance.quota_alarm import QuotaAlarm
from kvserver.membership import Member

VOTERS = {1: Member(1)}


def test_nospace_alarm_is_not_proposed_again_while_its_proposal_is_pending() -> None:
    proposals = Mock()
    applier = Mock(has_room_for=lambda cost: False, membership=VOTERS)
    alarm = QuotaAlarm(Mock(), 1, applier, proposals, Mock(), Mock(), Mock(), Mock())
    for _ in range(2):
        with pytest.raises(errors.NoSpace):
            alarm.check(1, "")
    assert proposals.propose.call_count == 1
    proposals.propose.call_args.args[2].reply(b"")
    alarm.activate()
    assert proposals.propose.call_count == 2


def test_rejected_nospace_proposal_is_retried_and_does_not_fail_the_apply() -> None:
    proposals = Mock()
    proposals.propose.side_effect = [errors.RequestTooManyRequests, None]
    alarm = QuotaAlarm(
        Mock(), 1, Mock(membership=VOTERS), proposals, Mock(), Mock(), Mock(), Mock()
    )
    alarm.activate()
    alarm.activate()
    assert proposals.propose.call_count == 2
