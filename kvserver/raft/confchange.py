"""Computes the cluster's configuration, its voters and learners, after a change (thesis §4).

A change of several voters passes through a joint configuration. There, each decision needs a
majority of both the new voters (`voters`) and the old voters (`voters_outgoing`). `learners_next`
are old voters that become learners when the joint configuration ends. With `auto_leave`, the leader
ends the joint configuration automatically. etcd changes one member at a time and never enters a
joint configuration (spec/raft.md §10), but its wire format can express one.

Invariants (`_require_valid`):

- There is at least one voter.
- No member is both a voter and a learner.
- `learners_next` is a subset of `voters_outgoing`.
- Only a joint configuration has `auto_leave` set.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvserver.raft.errors import check
from kvserver.raft.types import (
    NO_ID,
    ConfChangeSingle,
    ConfChangeTransition,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
)

_EMPTY: Final[frozenset[int]] = frozenset()


class Configuration(NamedTuple):
    voters: frozenset[int] = _EMPTY
    voters_outgoing: frozenset[int] = _EMPTY
    learners: frozenset[int] = _EMPTY
    learners_next: frozenset[int] = _EMPTY
    auto_leave: bool = False

    @property
    def is_joint(self) -> bool:
        return bool(self.voters_outgoing)

    @property
    def all_voters(self) -> frozenset[int]:
        return self.voters | self.voters_outgoing if self.voters_outgoing else self.voters

    @property
    def members(self) -> frozenset[int]:
        return self.all_voters | self.learners

    def conf_state(self) -> ConfState:
        """Convert to the form that is stored and sent, with IDs in ascending order."""
        return ConfState(
            voters=tuple(sorted(self.voters)),
            learners=tuple(sorted(self.learners)),
            voters_outgoing=tuple(sorted(self.voters_outgoing)),
            learners_next=tuple(sorted(self.learners_next)),
            auto_leave=self.auto_leave,
        )


def restore(conf_state: ConfState) -> Configuration:
    """Convert a stored configuration. Raises `InvariantViolation` if it is inconsistent."""
    configuration = Configuration(
        voters=frozenset(conf_state.voters),
        voters_outgoing=frozenset(conf_state.voters_outgoing),
        learners=frozenset(conf_state.learners),
        learners_next=frozenset(conf_state.learners_next),
        auto_leave=conf_state.auto_leave,
    )
    return configuration if configuration == Configuration() else _require_valid(configuration)


def change(configuration: Configuration, conf_change: ConfChangeV2) -> Configuration:
    """Return the configuration after `conf_change`. Raises `InvariantViolation` if the change isn't
    allowed, for example if it removes the last voter."""
    changes = conf_change.changes
    if not changes and conf_change.transition is ConfChangeTransition.AUTO:
        return _leave_joint(configuration)
    if conf_change.transition is not ConfChangeTransition.AUTO or len(changes) > 1:
        return _enter_joint(configuration, conf_change)
    return _simple(configuration, changes)


def _simple(configuration: Configuration, changes: tuple[ConfChangeSingle, ...]) -> Configuration:
    """Apply a change without a joint configuration. It may add or remove at most one voter, so that
    the old and the new majorities overlap (thesis §4.1)."""
    check(not configuration.is_joint, "cannot apply a simple conf change in a joint configuration")
    changed = _apply(configuration, changes)
    changed_voters = configuration.voters ^ changed.voters
    check(
        len(changed_voters) <= 1,
        "a simple conf change may add or remove one voter, not %d",
        len(changed_voters),
    )
    return _require_valid(changed)


def _enter_joint(configuration: Configuration, conf_change: ConfChangeV2) -> Configuration:
    check(not configuration.is_joint, "the configuration is joint already")
    check(bool(configuration.voters), "a configuration without voters cannot become joint")
    joint = configuration._replace(voters_outgoing=configuration.voters)
    auto_leave = conf_change.transition is not ConfChangeTransition.JOINT_EXPLICIT
    return _require_valid(_apply(joint, conf_change.changes)._replace(auto_leave=auto_leave))


def _leave_joint(configuration: Configuration) -> Configuration:
    check(configuration.is_joint, "cannot leave a configuration that is not joint")
    return _require_valid(
        Configuration(
            voters=configuration.voters,
            learners=configuration.learners | configuration.learners_next,
        )
    )


def _apply(configuration: Configuration, changes: tuple[ConfChangeSingle, ...]) -> Configuration:
    for single in changes:
        # The application cancels an invalid change by setting its ID to 0 (spec/raft-wire.md §4).
        if single.node_id != NO_ID:
            configuration = _CHANGES[single.type](configuration, single.node_id)
    return configuration


def _add_voter(configuration: Configuration, node_id: int) -> Configuration:
    return configuration._replace(
        voters=configuration.voters | {node_id},
        learners=configuration.learners - {node_id},
        learners_next=configuration.learners_next - {node_id},
    )


def _add_learner(configuration: Configuration, node_id: int) -> Configuration:
    if node_id in configuration.learners | configuration.learners_next:
        return configuration
    demoted = configuration._replace(voters=configuration.voters - {node_id})
    if node_id in configuration.voters_outgoing:
        return demoted._replace(learners_next=configuration.learners_next | {node_id})
    return demoted._replace(learners=configuration.learners | {node_id})


def _remove(configuration: Configuration, node_id: int) -> Configuration:
    return configuration._replace(
        voters=configuration.voters - {node_id},
        learners=configuration.learners - {node_id},
        learners_next=configuration.learners_next - {node_id},
    )


def _update(configuration: Configuration, node_id: int) -> Configuration:
    return configuration


_CHANGES: Final = {
    ConfChangeType.ADD_NODE: _add_voter,
    ConfChangeType.REMOVE_NODE: _remove,
    ConfChangeType.UPDATE_NODE: _update,
    ConfChangeType.ADD_LEARNER_NODE: _add_learner,
}


def _require_valid(configuration: Configuration) -> Configuration:
    check(bool(configuration.voters), "the configuration has no voters left")
    check(
        not configuration.learners & configuration.all_voters,
        "the members %s are both voters and learners",
        sorted(configuration.learners & configuration.all_voters),
    )
    check(
        configuration.learners_next <= configuration.voters_outgoing,
        "the members %s are in learners_next, but are not outgoing voters",
        sorted(configuration.learners_next - configuration.voters_outgoing),
    )
    check(
        configuration.is_joint or not configuration.auto_leave,
        "auto_leave is set in a configuration that is not joint",
    )
    return configuration
