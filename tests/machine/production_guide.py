"""Types the commands of the production guides on containers."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from zipfile import ZipFile

from kvserver import __version__, guides
from tests.docs.examples import read_examples
from tests.machine.containers import Container, Site
from tests.support.programs.checkout import run
from tests.support.programs.installation import CONSTRAINTS, installed_wheel


def section(topic: str, anchor: str) -> str:
    """Return a section of a guide, without the comments for tests."""
    [text] = [
        part.text for part in guides.sections(guides.topics()[topic]) if part.anchor == anchor
    ]
    return text


TOPICS = ("install", "production", "upgrade")
TEXT = "\n".join(guides.topics()[topic].read_text() for topic in TOPICS)
TEXT += section("restore", "if-you-created-the-cluster-with-keydeck-init")
TEXT += section("console-setup", "put-the-console-behind-nginx")
BLOCKS = [one.code for one in read_examples(TEXT) if "covered by" not in one.options]
NEXT_VERSION = "99.0.0"
OTHER_BUILD = "Another build of Keydeck"


def recipe(application: str) -> list[str]:
    """Return the code blocks of the section about an application."""
    section = TEXT.partition(f"### {application}\n")[2].partition("\n##")[0]
    return [example.code for example in read_examples(section)]


def block_with(word: str) -> str:
    """Return the first code block that contains `word`."""
    return next(block for block in BLOCKS if word in block)


def replace_with_other_build(wheels: Path, version: str) -> None:
    """Give Keydeck's wheel `version`, and a member's unit that is described as `OTHER_BUILD`."""

    def renamed(text: str) -> str:
        return text.replace(__version__, version)

    [path] = wheels.glob("keydeck-*.whl")
    original = path.rename(wheels / "original.zip")
    with ZipFile(original) as old, ZipFile(wheels / renamed(path.name), "w") as new:
        for name in old.namelist():
            content: bytes | str = old.read(name)
            if name.endswith(("METADATA", "RECORD", "kvserver/__init__.py")):
                content = renamed(old.read(name).decode())
            elif name.endswith("keydeck.service"):
                content = old.read(name).decode().replace("=Keydeck", f"={OTHER_BUILD}")
            new.writestr(renamed(name), content)
    original.unlink()


def _pattern(line: str) -> str:
    """Return a command without its comment, and without the values that a reader changes."""
    line = re.sub(r" --lost \S+| --dry-run", "", line)  # the guide's text explains these options
    return re.sub(r'10\.0\.0\.\d|\bm\d\b|"[^"]*"', "…", line.partition("#")[0].strip())


class Reader:
    """A user who knows only the guide."""

    def __init__(self) -> None:
        self._known = {_pattern(line) for block in BLOCKS for line in block.splitlines()}
        self.untyped = set(self._known)

    def type(self, machine: Container, commands: str, answer: str = "") -> str:
        """Run commands of the guide, and return their output."""
        for line in commands.splitlines():
            assert _pattern(line) in self._known, f"the guide doesn't say: {line}"
            self.untyped.discard(_pattern(line))
        return machine.run(commands, answer)

    def type_block(self, machine: Container, word: str) -> str:
        """Run the first block that contains `word`."""
        return self.type(machine, block_with(word))

    def install(self, site: Site) -> None:
        """Install Keydeck in the image of the site's machines."""
        machine = site.new_machine(99)
        wheels = machine.root / "root/wheels"
        options = [f"--wheel-dir={wheels}", f"--constraint={CONSTRAINTS}"]
        package = f"{installed_wheel()}[backup]"
        run(sys.executable, "-m", "pip", "wheel", *options, package, directory=site.directory)
        self.type_block(machine, "python3 -m venv")
        site.make_image(machine)
