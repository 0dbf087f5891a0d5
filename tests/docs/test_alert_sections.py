"""The page on alerts has a section, or a row that links to one, for each kind of alert."""

from __future__ import annotations

import ast
import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from console.domain.alerts import BACKUP_KINDS
from kvserver import guides
from kvserver.admin.health.finding_ids import FindingId
from kvserver.admin.health.latency_checks import SLOW_SECONDS
from kvserver.admin.health.member_checks import NO_STATUS_FINDINGS
from kvserver.client import Client
from kvserver.testing import running_member
from tests.docs.examples import read_examples
from tests.support.programs.etcd_binaries import REPOSITORY
from tests.tools.cli.calling import call


def literal_kinds() -> Iterator[str]:
    """The first arguments of `Finding(…)` and `Problem(…)`, except for findings that are fine."""
    for path in (*REPOSITORY.glob("kvserver/**/*.py"), *REPOSITORY.glob("console/**/*.py")):
        source = path.read_text()
        if "Severity." not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(ast.Name("Problem"), [ast.Constant(kind), *_]):
                    yield kind
                case ast.Call(
                    ast.Name("Finding"), [ast.Attribute(ast.Name("FindingId"), name), severity, *_]
                ):
                    if ast.unparse(severity) != "Severity.OK":
                        yield FindingId[name]


def prometheus_alerts() -> list[str]:
    groups = yaml.safe_load((REPOSITORY / "deploy/chart/files/alerts.yaml").read_text())["groups"]
    return [rule["alert"] for group in groups for rule in group["rules"] if "alert" in rule]


@pytest.mark.integration
def test_sections_of_the_page_on_alerts_are_the_kinds_of_alerts() -> None:
    guide = (REPOSITORY / "docs/alerts.md").read_text()
    sections = re.findall(r"^### (.+)\n\n[^#]", guide, re.MULTILINE)
    rows = re.findall(r"^\| (\w+) \| \[[\w-]+\]\(#", guide, re.MULTILINE)
    assert {*sections, *rows} == {
        *literal_kinds(),
        *BACKUP_KINDS,
        *(kind for kind, *_ in NO_STATUS_FINDINGS.values()),
        *(f"slow-{name}" for name in SLOW_SECONDS),
        *prometheus_alerts(),
    }


def test_templates_mention_only_existing_findings() -> None:
    templates = "".join(path.read_text() for path in REPOSITORY.glob("templates/**/*.html"))
    mentioned = set(re.findall(r'finding[._]id [!=]= "([^"]*)"', templates))
    assert mentioned and mentioned <= set(FindingId)


def test_recipes_that_alerts_link_to_begin_with_clusters_of_keydeck_init() -> None:
    """Such a cluster has no flags, data directories or CAs that its administrator handles."""
    page = (REPOSITORY / "docs/alerts.md").read_text()
    for topic, anchor in sorted(set(re.findall(r"\(guides/([\w-]+)\.md#?([\w-]*)\)", page))):
        sections = guides.sections(guides.topics()[topic])
        [text] = [part.text for part in sections if part.anchor == (anchor or sections[0].anchor)]
        step = re.search(r"(?m)^(\$ )?(kvserver|kvutl|openssl|issue|kvctl member) ", text)
        if step and topic not in ("production", "restore", "upgrade", "kubernetes"):
            assert "keydeck init" in text[: step.start()], f"{topic}#{anchor}"


@pytest.mark.integration
def test_export_before_discarding_one_of_two_clusters_has_all_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sections = guides.sections(guides.topics()["alerts"])
    [export] = read_examples(next(part.text for part in sections if part.anchor == "two-clusters"))
    keys = ["/shop/currency", "traefik/http/routers/shop/rule"]
    monkeypatch.chdir(tmp_path)
    with running_member() as member, Client(member.endpoint) as client:
        for key in keys:
            client.put(key, "1")
        _, *arguments = shlex.split(re.sub(r"https://\S+", member.endpoint, export.code))
        assert call(*arguments).code == 0
    lines = (tmp_path / "all-keys.ndjson").read_text().splitlines()
    assert [json.loads(line)["key"] for line in lines] == keys
