"""The entry point of `kvctl`.

Imports take nearly all the time of a short command. So this program and the client import a module
inside a function if few commands need it; tests/tools/kvctl/test_start.py lists these modules."""

import gc


def main() -> None:
    # Garbage collection would take a tenth of the time of the imports, and free nothing.
    gc.disable()
    from kvserver.tools.kvctl.main import main

    gc.freeze()
    gc.enable()
    main()


if __name__ == "__main__":
    main()
