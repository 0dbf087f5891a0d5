"""An example that is repeated, or fails, destroys no file."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.docs.examples import read_examples
from tests.support.etcd_binaries import REPOSITORY


@pytest.mark.parametrize(
    ("guide", "text", "name"),
    [
        ("clusters", "server.env", "etc/keydeck/server.env"),
        ("console", "console.env", "etc/keydeck/console.env"),
        ("tls", "for ca in", "ca.key"),
    ],
)
def test_example_keeps_an_existing_file(tmp_path: Path, guide: str, text: str, name: str) -> None:
    examples = read_examples((REPOSITORY / f"docs/guides/{guide}.md").read_text())
    code = next(example.code for example in examples if text in example.code)
    lines = code.replace("/etc/", "etc/").splitlines()
    script = "\n".join(x for x in lines if not x.startswith(("system", "editor", "journalctl")))
    (tmp_path / "deploy").symlink_to(REPOSITORY / "deploy")
    (tmp_path / "etc/keydeck").mkdir(parents=True)
    (tmp_path / "etc/systemd/system").mkdir(parents=True)
    (tmp_path / name).write_text("mine")
    subprocess.run(["sh", "-c", script], cwd=tmp_path)
    assert (tmp_path / name).read_text() == "mine"
