"""Runs the commands of docs/guides/kubernetes.md and restore.md on the node, as written."""

from __future__ import annotations

import re
from pathlib import Path
from textwrap import dedent

from kvserver import guides
from tests.support.kubernetes.node import Node
from tests.support.programs.etcd_binaries import REPOSITORY

SECONDS_MAX = 800
BLOCK = re.compile(r"^( *)```sh\n(.*?)^\1```$", re.DOTALL | re.MULTILINE)


def blocks(heading: str) -> list[str]:
    """Return the shell code blocks of a section."""
    pages = [guides.topics()[topic] for topic in ("kubernetes", "restore")]
    (section,) = (
        part.text for page in pages for part in guides.sections(page) if part.title == heading
    )
    found = [dedent(code) for _, code in BLOCK.findall(section)]
    assert found, f"{heading} has no commands"
    return found


class Shell:
    """A reader's shell. It keeps variables and functions, and writes its files to `directory`."""

    def __init__(self, node: Node, directory: Path) -> None:
        self._node = node
        self._directory = directory
        (directory / "deploy").symlink_to(REPOSITORY / "deploy")
        (directory / "state").touch()

    def run(self, *code: str) -> str:
        """Run code until a command fails, and return its output."""
        script = "\n".join([". ./state", "set -aeux", *code, "(export -p; declare -f) > state"])
        start = ("env", "-C", str(self._directory), "timeout", str(SECONDS_MAX))
        return self._node.run(*start, "bash", "-o", "pipefail", "-c", script)

    def follow(self, heading: str) -> str:
        """Run all commands of a section, and return their output."""
        return self.run(*blocks(heading))
