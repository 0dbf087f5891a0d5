"""Bugs that the simulator must find, each typical for real implementations.

`MUTANTS` names them. A mutant is planted by calling it with pytest's monkeypatch before a run
builds its members.
"""

from __future__ import annotations

from tests.sim.mutants import admission, auth, consensus, repair, services, state, transfers
from tests.sim.mutants.mutant import Mutant

MUTANTS: dict[str, Mutant] = (
    consensus.MUTANTS
    | state.MUTANTS
    | auth.MUTANTS
    | transfers.MUTANTS
    | services.MUTANTS
    | repair.MUTANTS
    | admission.MUTANTS
)
