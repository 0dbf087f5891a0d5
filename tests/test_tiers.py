"""The rules of the suite itself: tiers, time limits and the environment."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.tiers import PARTS

SAMPLE = """
import os, subprocess, sys, threading
import pytest
from django.conf import settings
from tests.support.programs.etcd_binaries import etcd_release
from tests.support.tiers import sampled

def test_environment():
    assert not {"http_proxy", "ETCDCTL_ENDPOINTS"} & set(os.environ)
    assert settings.DATABASES["default"]["ENGINE"].endswith("sqlite3")

def test_unmarked_use_of_etcd():
    etcd_release()

def test_default_limit(request):
    assert request.node.get_closest_marker("timeout").args[0] > 0

def test_busy_child():
    subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 1.2: pass"])

@pytest.mark.timeout(1)
def test_hang():
    threading.Event().wait()

@pytest.mark.parametrize("seed", sampled([1, 2]))
def test_sweep(seed):
    pass

@pytest.mark.integration
def test_other_tier():
    pass
"""
CONTRIBUTORS_VARIABLES = {
    "http_proxy": "http://127.0.0.1:9",
    "ETCDCTL_ENDPOINTS": "127.0.0.1:1",
    "KEYDECK_DATABASE_URL": "postgresql://127.0.0.1:1/production",
    "DJANGO_SETTINGS_MODULE": "another_project.settings",
}


@pytest.mark.integration
def test_fast_tier_cleans_the_environment_and_fails_tests_that_hang_or_need_etcd(
    tmp_path: Path,
) -> None:
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    output = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-c",
            REPOSITORY / "pyproject.toml",
            "-v",
            "test_sample.py",
        ],
        cwd=tmp_path,
        env={"PATH": os.environ["PATH"], **CONTRIBUTORS_VARIABLES},
        stdout=subprocess.PIPE,
        text=True,
    ).stdout
    assert dict(re.findall(r"::test_(\S+) (PASSED|FAILED)", output)) == {
        "environment": "PASSED",
        "unmarked_use_of_etcd": "FAILED",
        "default_limit": "PASSED",
        "busy_child": "PASSED",
        "hang": "FAILED",
        "sweep[1]": "PASSED",
    }, output
    assert "2 deselected" in output
    assert re.search(r"^fast tier: \d+ s", output, re.MULTILINE)
    assert re.search(r"consider the integration tier: \S*::test_busy_child$", output, re.MULTILINE)
    assert "therefore the marker `integration`" in output


def test_workflow_runs_every_part_of_the_system_tier() -> None:
    workflow = yaml.safe_load((REPOSITORY / ".github/workflows/system.yml").read_text())
    assert workflow["jobs"]["system"]["strategy"]["matrix"]["part"] == list(PARTS)


def test_makefile_installs_no_system_package() -> None:
    makefile = (REPOSITORY / "Makefile").read_text()
    assert not re.findall(r"\b(apt|apt-get|sudo|install-packages)\b", makefile)
