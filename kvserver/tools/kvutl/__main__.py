"""The entry point of `kvutl`."""

import gc

from kvserver.platform.compiled import use_compiled_modules
from kvserver.platform.inherited import reset_inherited_state
from kvserver.platform.memory import keep_freed_memory


def main() -> None:
    """Run `kvutl`, with compiled modules if they exist (`platform/compiled.py`)."""
    reset_inherited_state()
    use_compiled_modules()
    # Collect garbage rarely and keep freed memory for reuse, because most commands allocate
    # millions of short-lived rows.
    gc.set_threshold(100_000)
    keep_freed_memory()
    # This import must follow `use_compiled_modules`, or it would load the uncompiled modules.
    from kvserver.tools.kvutl.main import main

    main()


if __name__ == "__main__":
    main()
