"""Runs a member with injected bugs: `python -m tests.support.chaos.planted BUG,BUG FLAGS…`.

The bugs are those of tests/sim/mutants/members.py; the flags are the server's.
"""

from __future__ import annotations

import sys

import pytest

from kvserver.__main__ import main
from tests.sim.mutants.members import MEMBER_MUTANTS


def planted(*bugs: str) -> tuple[str, ...]:
    """Return the command that starts a member with these bugs."""
    return (sys.executable, "-m", "tests.support.chaos.planted", ",".join(bugs))


if __name__ == "__main__":
    for name in sys.argv.pop(1).split(","):
        MEMBER_MUTANTS[name](pytest.MonkeyPatch())
    main()
