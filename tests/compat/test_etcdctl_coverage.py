"""Every command listed by `etcdctl help` is run with both servers by a test of this package, in
every output format that it has.
"""

from __future__ import annotations

import ast
import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.support.programs.etcd_binaries import etcd_release

HERE = Path(__file__).parent
SCRIPTS = sorted(HERE.glob("test_etcdctl*.py"))
FORMATS = HERE / "test_etcdctl_formats.py"

WITHOUT_SERVER = {
    "completion": "text printed by the client itself",
    "options": "the same",
    "help": "the same",
}
"""Commands that send no request."""
NOT_COMPARED = {
    "check perf": "measures performance for a minute; `make bench` compares that",
}
SAYS_THE_SAME_IN_EVERY_FORMAT = {
    "check datascale", "downgrade cancel", "downgrade enable", "downgrade validate",
    "make-mirror", "snapshot save",
}  # fmt: skip
NAMES = {"compact": "compaction"}
"""Full names of abbreviated commands."""


def commands(binary: Path, *group: str) -> set[str]:
    """The commands in a group, as the shell's completion lists them."""
    shown = subprocess.run(
        [binary, "__complete", *group, ""], capture_output=True, text=True, timeout=60, check=True
    ).stdout
    found: set[str] = set()
    for name in re.findall(r"^([a-z][a-z-]*)\t", shown, re.MULTILINE):
        inner = set() if group or name == "help" else commands(binary, name)
        found |= inner or {" ".join((*group, name))}
    return found


def texts(path: Path) -> Iterator[str]:
    """Yield every string literal in a Python file. Each f-string field is replaced by an x."""
    tree = ast.parse(path.read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            parts = (part.value if isinstance(part, ast.Constant) else "x" for part in node.values)
            yield "".join(map(str, parts))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def commands_in(path: Path, known: set[str]) -> set[str]:
    found = set()
    for text in texts(path):
        try:
            words = [word for word in shlex.split(text) if not word.startswith("-")]
        except ValueError:
            continue
        for start in range(min(len(words), 2)):  # options such as `--user x:y` may come first
            first = NAMES.get(words[start], words[start])
            found |= {first, " ".join([first, *words[start + 1 : start + 2]])} & known
    return found


def test_every_etcdctl_command_is_covered_by_a_comparison_test() -> None:
    known = commands(etcd_release().etcdctl)
    assert len(known) > 40
    left_out = WITHOUT_SERVER.keys() | NOT_COMPARED.keys()
    run = set().union(
        *(commands_in(script, known) for script in SCRIPTS if script != Path(__file__))
    )
    assert known - run - left_out == set(), "no test runs these commands"
    assert run & left_out == set(), "these commands are listed as left out"
    formatted = commands_in(FORMATS, known)
    assert known - formatted - left_out - SAYS_THE_SAME_IN_EVERY_FORMAT == set()
