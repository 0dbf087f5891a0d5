"""An example that is repeated, or fails, destroys no file."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.docs.examples import read_examples
from tests.support.programs.etcd_binaries import REPOSITORY

pytestmark = pytest.mark.integration

STUBS = "kvctl() { :; }; kvutl() { :; }\n"


def run_example(directory: Path, guide: str, text: str) -> None:
    """Run the examples that contain `text` in `directory`."""
    examples = read_examples((REPOSITORY / f"docs/guides/{guide}.md").read_text())
    code = "\n".join(example.code for example in examples if text in example.code)
    assert code, f"no example contains {text!r}"
    subprocess.run(["bash", "-c", STUBS + code], cwd=directory)


@pytest.mark.parametrize(
    ("guide", "text", "name"),
    [
        ("tls", "for ca in", "ca.key"),
        ("damage", "for file in", "m1.old/member/db"),
    ],
)
def test_example_keeps_an_existing_file(tmp_path: Path, guide: str, text: str, name: str) -> None:
    for path, content in (name, "mine"), ("m1.data/member/db.damaged", ""):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(content)
    run_example(tmp_path, guide, text)
    assert (tmp_path / name).read_text() == "mine"


@pytest.mark.parametrize(
    ("guide", "text", "name"),
    [("tls", "issue()", "m1.key"), ("users", "$new", "checkout.password")],
)
def test_renewed_secret_keeps_its_mode(tmp_path: Path, guide: str, text: str, name: str) -> None:
    secret = tmp_path / name
    secret.touch()
    secret.chmod(0o640)
    run_example(tmp_path, "tls", "for ca in")
    run_example(tmp_path, guide, text)
    assert secret.read_text() and secret.stat().st_mode & 0o777 == 0o640
