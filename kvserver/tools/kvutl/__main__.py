"""The entry point of `kvutl`."""

import gc

from kvserver.platform.compiled import use_compiled_modules
from kvserver.platform.memory import keep_freed_memory


def main() -> None:
    """Run `kvutl`, with compiled modules if they exist (`platform/compiled.py`)."""
    use_compiled_modules()
    # Most commands pass millions of short-lived rows through buffers of the same size.
    gc.set_threshold(100_000)
    keep_freed_memory()
    from kvserver.tools.kvutl.main import main  # imports the modules that may be compiled

    main()


if __name__ == "__main__":
    main()
