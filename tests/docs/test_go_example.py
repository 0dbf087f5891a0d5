"""The Go program in the guide for other languages works with etcd's own client."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from kvserver import guides
from tests.docs.examples import read_examples
from tests.support.members.servers import keydeck_server, running
from tests.support.programs.etcd_binaries import client_program
from tests.support.tiers import Tier

DEFAULT_ENDPOINT = '"127.0.0.1:2379"'


@pytest.mark.system("guides")
def test_go_example_prints_what_the_guide_says(tmp_path: Path) -> None:
    page = guides.topics()["clients"].read_text()
    [code] = [example.code for example in read_examples(page) if example.kind == "go"]
    assert DEFAULT_ENDPOINT in code
    source = tmp_path / "main.go"
    source.write_text(code.replace(DEFAULT_ENDPOINT, "os.Args[1]").replace('"log"', '"log"; "os"'))
    program = client_program(source, Tier.SYSTEM)
    with running(keydeck_server(tmp_path / "data")) as member:
        output = subprocess.check_output([program, member.endpoint], text=True)
    assert output and f"it prints `{output.strip()}`" in page
