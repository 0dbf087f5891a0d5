"""The Go program in the guide for other languages works with etcd's own client."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from tests.docs.go_example import PAGE, go_example
from tests.support.members.servers import keydeck_server, running


@pytest.mark.system("guides")
def test_go_example_prints_what_the_guide_says(tmp_path: Path) -> None:
    with running(keydeck_server(tmp_path / "data")) as member:
        output = subprocess.check_output([go_example(), member.endpoint], text=True)
    assert output and f"it prints `{output.strip()}`" in PAGE
