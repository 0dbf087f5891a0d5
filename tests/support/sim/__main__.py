"""`python -m tests.support.sim --seed N` replays one run; `--minutes M` or `--runs N` runs many.

With KEYDECK_COMPILED=1 the members run compiled modules.
"""

from __future__ import annotations

import os
import sys

from kvserver.platform.compiled import COMPILED_VARIABLE, is_compiled, use_compiled_modules


def main() -> int:
    wants_compiled = os.environ.get(COMPILED_VARIABLE) == "1"
    if wants_compiled:
        use_compiled_modules()
    from tests.support.sim import runner  # imports the modules that may be compiled

    if wants_compiled and not is_compiled():
        sys.exit("there are no compiled modules of these sources: run `make compile`")
    return runner.main()


sys.exit(main())
