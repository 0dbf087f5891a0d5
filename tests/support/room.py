"""Stops `make test` before it starts if the temporary directory is too small. Each member that a
test starts preallocates 128 MB for its log."""

import shutil
import sys
import tempfile

NEEDED_BYTES = 5 * 10**9

if __name__ == "__main__":
    directory = tempfile.gettempdir()
    free_bytes = shutil.disk_usage(directory).free
    if free_bytes < NEEDED_BYTES:
        sys.exit(
            f"The tests need {NEEDED_BYTES / 1e9:.0f} GB in {directory}, but only "
            f"{free_bytes / 1e9:.1f} GB are free. Free up space, or run: make test TMPDIR=DIRECTORY"
        )
