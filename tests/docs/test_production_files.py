"""The guides show the files in deploy/ that tests/on_call runs."""

from __future__ import annotations

import re

from tests.support.programs.etcd_binaries import REPOSITORY


def test_guide_shows_all_of_prometheus_settings_except_for_comment_lines() -> None:
    page = (REPOSITORY / "docs/guides/monitoring.md").read_text()
    content = re.sub(r"(?m)^#.*\n", "", (REPOSITORY / "deploy/prometheus.yml").read_text())
    assert content in re.findall(r"(?s)```yaml\n(.*?)```", page)
