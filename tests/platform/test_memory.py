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


@pytest.mark.parametrize(
    ("setting", "is_kept"), [("keep_freed_memory", True), ("return_freed_memory", False)]
)
def test_freed_block_of_six_megabytes_is_kept_or_returned(setting: str, is_kept: bool) -> None:
    kept_kb = int(subprocess.check_output([sys.executable, "-c", SCRIPT, setting, "6000000"]))
    assert (kept_kb > 3000) == is_kept


THREADS = """
import re, threading
from kvserver.platform import memory

def anonymous_kb():
    return int(re.search(r"RssAnon:\\s+(\\d+)", open("/proc/self/status").read())[1])

def work(done):
    last = [b"x" * size for size in [50_000] * 200][-1]
    done.set()
    threading.Event().wait()

memory.return_freed_memory()
before = anonymous_kb()
for _ in range(6):
    done = threading.Event()
    threading.Thread(target=work, args=[done], daemon=True).start()
    done.wait()
print(anonymous_kb() - before)
"""


def test_threads_reuse_the_ten_megabytes_that_another_thread_has_freed() -> None:
    assert int(subprocess.check_output([sys.executable, "-c", THREADS])) < 25_000
