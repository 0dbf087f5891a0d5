"""Builds the Go program in the guide for other languages."""

from __future__ import annotations

import tempfile
from pathlib import Path

from kvserver import guides
from tests.docs.examples import read_examples
from tests.support.programs.etcd_binaries import client_program
from tests.support.tiers import Tier

PAGE = guides.topics()["clients"].read_text()
DEFAULT_ENDPOINT = '"127.0.0.1:2379"'


def go_example() -> Path:
    """Return the path of the program. Unlike in the guide, its argument is the endpoint."""
    [code] = [example.code for example in read_examples(PAGE) if example.kind == "go"]
    assert DEFAULT_ENDPOINT in code
    code = code.replace(DEFAULT_ENDPOINT, "os.Args[1]").replace('"log"', '"log"; "os"')
    with tempfile.TemporaryDirectory() as work:
        source = Path(work, "main.go")
        source.write_text(code)
        return client_program(source, Tier.SYSTEM)
