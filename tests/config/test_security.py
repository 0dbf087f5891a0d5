"""Settings that leave a member open: those that are refused, and those that are only logged."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from kvserver.config import Config, ConfigError
from kvserver.config.complete import complete
from kvserver.config.load import add_other_sources
from kvserver.config.security import warn_of_open_urls
from kvserver.config.sources import read_arguments
from kvserver.observability.logs import Level, Logger
from tests.support.members.in_process import Lines

FILES = "--cert-file=c --key-file=k --peer-cert-file=c --peer-key-file=k"
TLS_FILE = """
listen-client-urls: https://10.0.0.1:2379
listen-peer-urls: https://10.0.0.1:2380
peer-transport-security: {cert-file: c, key-file: k}
client-transport-security:
  cert-file: c
  key-file: k
"""
"""A configuration file that ends within the section of the client port."""


def configured(line: str, **variables: str) -> Config:
    arguments = [*line.split(), "--advertise-client-urls=http://m1:2379"]
    return complete(add_other_sources(read_arguments(arguments), variables).values)


def with_file(directory: Path, more_text: str, flag: str, variables: dict[str, str]) -> Config:
    path = directory / "etcd.yaml"
    path.write_text(TLS_FILE + more_text)
    return configured(f"--config-file={path} {flag}", **variables)


@pytest.mark.parametrize(
    ("flags", "remedy"),
    [
        ("--client-cert-auth", "remove --client-cert-auth"),
        ("--client-cert-auth --listen-peer-urls=https://[::]:1", "--listen-client-urls"),
        ("--peer-client-cert-auth", "remove --peer-client-cert-auth"),
        ("--peer-client-cert-auth --listen-client-urls=https://[::]:1", "--listen-peer-urls"),
    ],
)
def test_cert_auth_without_a_tls_url_is_refused(flags: str, remedy: str) -> None:
    with pytest.raises(ConfigError, match=f"has no effect.*{remedy}"):
        configured(f"{FILES} {flags}")


@pytest.mark.parametrize(
    "flags",
    [
        "--client-cert-auth --listen-client-urls=https://10.0.0.1:2379,http://127.0.0.1:2379",
        "--client-cert-auth --listen-client-urls=unixs://socket:0",
        "--client-cert-auth --listen-metrics-urls=https://10.0.0.1:2381",
        "--peer-client-cert-auth --listen-peer-urls=https://10.0.0.1:2380",
        "--client-cert-auth=false --trusted-ca-file=ca --peer-trusted-ca-file=ca",
    ],
)
def test_cert_auth_that_applies_to_a_url_or_is_off_is_accepted(flags: str) -> None:
    assert configured(f"{FILES} {flags}").cert_file == "c"


@pytest.mark.parametrize(
    ("text", "flag", "variables", "cause", "section"),
    [
        ("", "--client-cert-auth", {}, "--client-cert-auth is ignored", "client"),
        ("", "--peer-client-cert-auth", {}, "--peer-client-cert-auth is ignored", "peer"),
        ("", "", {"ETCD_CLIENT_CERT_AUTH": "1"}, "ETCD_CLIENT_CERT_AUTH is ignored", "client"),
        ("client-cert-auth: true", "", {}, "unknown key client-cert-auth", "client"),
        ("client_cert_auth: true", "", {}, "unknown key client_cert_auth", "client"),
        ("Client-Cert-Auth: 'true'", "", {}, "unknown key Client-Cert-Auth", "client"),
        ("peer-client-cert-auth: yes", "", {}, "unknown key peer-client-cert-auth", "peer"),
        ("peer-security: {client-cert-auth: true}", "", {}, "key peer-security.client-", "peer"),
    ],
)
def test_cert_auth_that_a_config_file_ignores_is_refused(
    tmp_path: Path, text: str, flag: str, variables: dict[str, str], cause: str, section: str
) -> None:
    with pytest.raises(ConfigError, match=f"{re.escape(cause)}.*under {section}-transport-sec"):
        with_file(tmp_path, text, flag, variables)


@pytest.mark.parametrize(
    ("text", "flag", "variables"),
    [
        ("  client-cert-auth: true", "--client-cert-auth", {"ETCD_CLIENT_CERT_AUTH": "true"}),
        ("  trusted-ca-file: ca\nclient-cert-auth: true", "", {}),
        ("client-cert-auth: false", "--client-cert-auth=false", {"ETCD_CLIENT_CERT_AUTH": "false"}),
        ("other: {key: [1]}", "--name=m1", {"ETCD_CLIENT_CERT_AUTH": ""}),
    ],
)
def test_ignored_setting_that_agrees_with_the_config_file_is_accepted(
    tmp_path: Path, text: str, flag: str, variables: dict[str, str]
) -> None:
    assert with_file(tmp_path, text, flag, variables).cert_file == "c"


@pytest.mark.parametrize(
    ("flags", "is_auth_enabled", "expected"),
    [
        ("", False, []),
        ("--listen-client-urls=http://[::1]:1,unix://socket:0", False, []),
        ("--listen-client-urls=http://0.0.0.0:1", False, ["unencrypted", "all keys"]),
        ("--listen-client-urls=http://10.0.0.1:1", True, ["unencrypted"]),
        ("--listen-client-urls=https://10.0.0.1:1", False, ["all keys"]),
        ("--listen-client-urls=https://10.0.0.1:1", True, []),
        ("--listen-client-urls=https://[::]:1,http://localhost:2 --trusted-ca-file=ca", False, []),
        ("--listen-peer-urls=http://10.0.0.1:1", True, ["unencrypted", "bypass authentication"]),
        ("--listen-peer-urls=https://10.0.0.1:1", True, ["bypass authentication"]),
        ("--listen-peer-urls=https://10.0.0.1:1 --peer-client-cert-auth", False, []),
    ],
)
def test_unprotected_urls_are_logged(flags: str, is_auth_enabled: bool, expected) -> None:
    log = Lines()
    config = configured(f"{FILES} {flags}")
    warn_of_open_urls(config, Logger((log,), Level.DEBUG), is_auth_enabled=is_auth_enabled)
    assert len(log.lines) == len(expected)
    assert all(map(str.endswith, [line["msg"] for line in log.lines], expected))
