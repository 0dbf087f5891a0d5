"""The guides show the files in deploy/ that tests/on_call runs."""

from __future__ import annotations

import re

import pytest

from tests.support.programs.etcd_binaries import REPOSITORY


@pytest.mark.parametrize(
    ("guide", "name"),
    [
        ("production", "systemd/cluster.env"),
        ("production", "systemd/console.env"),
        ("production", "systemd/backup.env"),
        ("production", "prometheus.yml"),
        ("monitoring", "prometheus.yml"),
    ],
)
def test_guide_shows_the_whole_file_except_for_comment_lines(guide: str, name: str) -> None:
    page = (REPOSITORY / f"docs/guides/{guide}.md").read_text()
    content = re.sub(r"(?m)^#.*\n", "", (REPOSITORY / "deploy" / name).read_text())
    assert content in re.findall(r"(?s)```(?:ini|yaml)\n(.*?)```", page)
