"""The settings of the memory allocator, each in a new process."""

import subprocess
import sys

import pytest

SCRIPT = """
import re, sys
from kvserver.platform import memory

def anonymous_kb():
    return int(re.search(r"RssAnon:\\s+(\\d+)", open("/proc/self/status").read())[1])

getattr(memory, sys.argv[1])()
before = anonymous_kb()
for _ in range(3):
    b"x" * int(sys.argv[2])
print(anonymous_kb() - before)
"""


@pytest.mark.processes
@pytest.mark.parametrize(
    ("setting", "is_kept"), [("keep_freed_memory", True), ("return_freed_memory", False)]
)
def test_freed_block_of_six_megabytes_is_kept_or_returned(setting: str, is_kept: bool) -> None:
    kept_kb = int(subprocess.check_output([sys.executable, "-c", SCRIPT, setting, "6000000"]))
    assert (kept_kb > 3000) == is_kept
