"""Sources of the configuration and their precedence (spec/config.md §1, §2.8, §3, §9)."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from kvserver.config import Config, load
from kvserver.config.config_file import read_file
from kvserver.version import SERVER_VERSION

Environment = dict[str, str]


def loaded(*arguments: str, env: Environment | None = None) -> Config:
    config, log = load([*arguments, "--log-outputs=/dev/null"], env or {})
    log.close()
    return config


def rejected(
    capsys: pytest.CaptureFixture[str], *arguments: str, env: Environment | None = None
) -> tuple[int, str]:
    """Exit code and stderr of a failed start."""
    with pytest.raises(SystemExit) as stop:
        load(list(arguments), env or {})
    assert isinstance(stop.value.code, int)
    return stop.value.code, capsys.readouterr().err


def logged(
    capfd: pytest.CaptureFixture[str], *arguments: str, env: Environment | None = None
) -> list[dict[str, Any]]:
    """The lines that are logged while the configuration is loaded."""
    _, log = load(list(arguments), env or {})
    log.close()
    return [json.loads(line) for line in capfd.readouterr().err.splitlines()]


def test_default_config_describes_a_one_member_cluster_named_default() -> None:
    """See spec/config.md case 31 and §2."""
    config = loaded()
    assert config.name == "default"
    assert config.data_dir == "default.etcd"
    assert config.initial_cluster == {"default": ("http://localhost:2380",)}
    assert config.snapshot_count == 10_000
    assert config.grpc_keepalive_interval == 7200.0
    assert config.pre_vote is True
    assert config.explicit == {"log-outputs"}


@pytest.mark.parametrize(
    "arguments",
    [["--name=a"], ["--name", "a"], ["-name=a"], ["-name", "a"], ["--name=b", "--name=a"]],
)
def test_flag_syntax_variants_are_equivalent(arguments: list[str]) -> None:
    """The last of repeated flags counts (§1 rule 7)."""
    config = loaded(*arguments)
    assert config.name == "a"
    assert config.data_dir == "a.etcd"
    assert config.initial_cluster == {"a": ("http://localhost:2380",)}


def test_boolean_flag_takes_its_value_only_after_an_equals_sign(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert loaded("--force-new-cluster").force_new_cluster is True
    assert loaded("--pre-vote=false").pre_vote is False
    assert loaded("--pre-vote=F").pre_vote is False
    code, text = rejected(capsys, "--pre-vote", "false")
    assert (code, '"false" is not a valid flag' in text) == (1, True)


def test_flag_value_may_contain_equals_signs_and_start_with_a_dash() -> None:
    config = loaded(
        "--initial-cluster=default=http://localhost:2380", "--quota-backend-bytes", "-1"
    )
    assert config.initial_cluster == {"default": ("http://localhost:2380",)}
    assert config.quota_backend_bytes == -1


def test_environment_variable_sets_an_option_whose_flag_is_not_given() -> None:
    """See spec/config.md §1 rules 2, 3."""
    env = {"ETCD_MAX_WALS": "7", "ETCD_PRE_VOTE": "f", "ETCD_GRPC_KEEPALIVE_MIN_TIME": "100ms"}
    config = loaded("--name=x", env=env)
    assert (config.max_wals, config.pre_vote, config.grpc_keepalive_min_time) == (7, False, 0.1)
    assert config.is_explicit("max-wals")
    assert not config.is_explicit("max-snapshots")


@pytest.mark.parametrize("value", ["a", "b"])
def test_setting_an_option_by_both_environment_variable_and_flag_is_an_error(
    capsys: pytest.CaptureFixture[str], value: str
) -> None:
    """They conflict even if both values are equal (case 1)."""
    code, text = rejected(capsys, "--name", "b", env={"ETCD_NAME": value})
    assert code == 1
    assert (
        'conflicting environment variable "ETCD_NAME" is shadowed by corresponding command-line '
        "flag (either unset environment variable or disable flag)" in text
    )


def test_empty_environment_variable_counts_as_not_set() -> None:
    assert loaded("--name=b", env={"ETCD_NAME": ""}).name == "b"


def test_invalid_environment_variable_causes_exit_status_1(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """See spec/config.md case 30."""
    code, text = rejected(capsys, env={"ETCD_QUOTA_BACKEND_BYTES": "abc"})
    assert code == 1
    assert 'invalid value "abc" for ETCD_QUOTA_BACKEND_BYTES: parse error' in text


def test_unknown_environment_variables_cause_a_warning(capfd: pytest.CaptureFixture[str]) -> None:
    """Kubernetes injects such variables for a Service named etcd (case 5)."""
    lines = logged(capfd, env={"ETCD_BOGUS": "1", "ETCD_PORT": "tcp://1", "ETCD_NAME": "n"})
    unknown = [
        line["environment-variable"]
        for line in lines
        if line["msg"] == "unrecognized environment variable"
    ]
    assert unknown == ["ETCD_BOGUS", "ETCD_PORT"]
    used = [line for line in lines if line["msg"] == "recognized and used environment variable"]
    assert [line["variable-value"] for line in used] == ["n"]


def test_logged_configuration_contains_no_passwords(capfd: pytest.CaptureFixture[str]) -> None:
    _, log = load([], {"ETCD_DISCOVERY_PASSWORD": "canary-1", "ETCD_ROOT_PASSWORD": "canary-2"})
    log.close()
    assert "canary" not in capfd.readouterr().err


def test_unknown_flag_shows_usage(capsys: pytest.CaptureFixture[str]) -> None:
    """See spec/config.md case 2."""
    code, text = rejected(capsys, "--nope")
    assert code == 2
    assert "flag provided but not defined: -nope" in text
    assert "Usage:" in text


def test_positional_argument_causes_exit_status_1(capsys: pytest.CaptureFixture[str]) -> None:
    """See spec/config.md case 3."""
    code, text = rejected(capsys, "foo")
    assert (code, '"foo" is not a valid flag' in text) == (1, True)


def test_double_dash_argument_ends_flag_parsing(capsys: pytest.CaptureFixture[str]) -> None:
    assert loaded("--name=x", "--log-outputs=/dev/null").name == "x"
    code, text = rejected(capsys, "--name=x", "--", "--data-dir=y")
    assert (code, '"--data-dir=y" is not a valid flag' in text) == (1, True)


@pytest.mark.parametrize(
    "arguments",
    [
        ["--listen-client-urls", "http://127.0.0.1:1/x"],  # case 8 (live)
        ["--listen-client-urls", "ftp://127.0.0.1:1"],
        ["--listen-client-urls", "http://127.0.0.1"],
        ["--listen-client-urls", ""],
        ["--listen-peer-urls", "http://127.0.0.1:99999"],
        ["--initial-cluster-state", "foo"],  # case 10 (live)
        ["--max-wals", "many"],
        ["--max-wals", "-1"],
        ["--max-wals", "+5"],
        ["--max-wals", " 5"],
        ["--max-wals", "08"],
        ["--max-concurrent-streams", "4294967296"],
        ["--cors", "example.com"],
        ["--v2-deprecation", "not-yet"],
        ["--v2-deprecation", "gone,x"],
        ["--memory-mlock=maybe"],
        ["--discovery-fallback", "x"],
        ["--enable-v2"],
        ["--enable-v2=maybe"],
        ["--proxy", "on"],
        ["--proxy-read-timeout", "x"],
        ["--discovery", "http://127.0.0.1:1/token"],
        ["--quota-backend-bytes", "99999999999999999999"],
        ["--corrupt-check-time", "5"],
        ["--pre-vote=maybe"],
        ["--feature-gates=Nope=true"],  # case 20
        ["--feature-gates=LeaseCheckpoint=x"],
        ["--feature-gates=LeaseCheckpoint"],
        ["--name"],
        ["---name=x"],
    ],
)
def test_invalid_flag_causes_exit_status_2(
    capsys: pytest.CaptureFixture[str], arguments: list[str]
) -> None:
    code, text = rejected(capsys, *arguments)
    assert code == 2
    assert "Usage:" in text


def test_invalid_value_is_rejected_even_for_an_ignored_flag(
    capsys: pytest.CaptureFixture[str],
) -> None:
    code, text = rejected(capsys, "--v2-deprecation=not-yet")
    assert code == 2
    assert 'invalid value "not-yet" for flag -v2-deprecation: invalid value "not-yet"' in text


@pytest.mark.parametrize(
    ("text", "value"), [("017", 15), ("0x10", 16), ("1_000", 1000), (str(2**64 - 1), 2**64 - 1)]
)
def test_numbers_are_parsed_like_in_go(text: str, value: int) -> None:
    assert loaded(f"--snapshot-count={text}").snapshot_count == value


OUTDATED = {
    "enable-v2": "true",
    "proxy": "on",
    "proxy-read-timeout": "x",
    "discovery": "http://127.0.0.1:1/token",
    "debug": "x",
    "experimental-enable-v2v3": "/v2",
    "experimental-compaction-batch-limit": "x",
    "experimental-initial-corrupt-check": "x",
}


@pytest.mark.parametrize("name", OUTDATED)
def test_outdated_environment_variable_causes_a_warning(
    capfd: pytest.CaptureFixture[str], name: str
) -> None:
    variable = "ETCD_" + name.upper().replace("-", "_")
    lines = logged(capfd, "--data-dir=d", env={variable: OUTDATED[name]})
    assert [variable in json.dumps(line) for line in lines if line["level"] == "warn"] == [True]


def test_outdated_and_unknown_keys_in_a_config_file_cause_a_warning(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    keys = [*OUTDATED, "bogus-key", "v2-deprecation"]
    text = "\n".join(f"{name}: {OUTDATED.get(name, 'x')}" for name in keys)
    lines = logged(capfd, f"--config-file={write(tmp_path, text)}")
    warnings = json.dumps([line for line in lines if line["level"] == "warn"])
    assert all(f'"{name}"' in warnings or f" {name}:" in warnings for name in keys), warnings


def test_error_for_an_unknown_feature_gate_names_it(capsys: pytest.CaptureFixture[str]) -> None:
    assert "unrecognized feature gate: Nope" in rejected(capsys, "--feature-gates=Nope=true")[1]


def test_version_and_help_flags_exit_with_status_0(capsys: pytest.CaptureFixture[str]) -> None:
    """See spec/config.md case 4 and §1 rule 10."""
    for arguments in (["--version"], ["--help"], ["-h"], ["--name=x", "--version"]):
        with pytest.raises(SystemExit) as stop:
            load(arguments, {"ETCD_NAME": "y"})
        assert stop.value.code == 0
        out = capsys.readouterr().out
        if "--version" in arguments:
            assert out.splitlines()[0] == f"etcd Version: {SERVER_VERSION}"
            assert len(out.splitlines()) == 4
            assert "Keydeck" in out
        else:
            assert "--data-dir" in out


@pytest.mark.parametrize("old", ["--experimental-", "--"])
def test_older_flag_names_set_the_current_flags(old: str) -> None:
    """See spec/config.md §2.8."""
    config = loaded(
        f"{old}watch-progress-notify-interval=5s",
        f"{old}compaction-batch-limit=77",
        f"{old}snapshot-catchup-entries=9",
    )
    assert config.watch_progress_notify_interval == 5.0
    assert config.compaction_batch_limit == 77
    assert config.snapshot_catchup_entries == 9
    assert config.is_explicit("compaction-batch-limit")


def test_current_flag_name_takes_precedence_over_the_older_name(
    capfd: pytest.CaptureFixture[str],
) -> None:
    arguments = ["--experimental-compaction-batch-limit=1", "--compaction-batch-limit=2"]
    assert loaded(*arguments).compaction_batch_limit == 2
    assert loaded(*reversed(arguments)).compaction_batch_limit == 2
    messages = [line["msg"] for line in logged(capfd, *arguments)]
    assert (
        "--experimental-compaction-batch-limit is deprecated, use --compaction-batch-limit instead"
        in messages
    )


def test_deprecated_flags_set_the_corresponding_feature_gates() -> None:
    assert loaded("--experimental-initial-corrupt-check=true").has_feature("InitialCorruptCheck")
    assert loaded(env={"ETCD_EXPERIMENTAL_ENABLE_LEASE_CHECKPOINT": "1"}).has_feature(
        "LeaseCheckpoint"
    )
    both = ["--experimental-initial-corrupt-check", "--feature-gates=InitialCorruptCheck=false"]
    assert not loaded(*both).has_feature("InitialCorruptCheck")


def test_all_alpha_and_all_beta_override_the_defaults_of_feature_gates() -> None:
    """Alpha gates are off by default and beta gates on; two meta gates set all of a kind (§2.8)."""
    defaults = loaded().feature_gates
    assert [name for name, is_on in defaults.items() if is_on] == [
        "TxnModeWriteWithSharedBuffer",
        "FastLeaseKeepAlive",
    ]
    all_alpha = loaded("--feature-gates=AllAlpha=true,CompactHashCheck=false").feature_gates
    assert not all_alpha["CompactHashCheck"]
    assert all_alpha["LeaseCheckpoint"]
    assert not any(loaded("--feature-gates=AllBeta=false").feature_gates.values())


def test_removed_flags_are_ignored() -> None:
    """They may have a value or not (§1 rule 12)."""
    config = loaded("--snapshot", "--v=3", "--peer-heartbeat-interval=5", "--vv", "--name=n")
    assert config.name == "n"


def test_flags_without_effect_cause_a_warning(capfd: pytest.CaptureFixture[str]) -> None:
    lines = logged(capfd, "--memory-mlock", "--backend-bbolt-freelist-type=array")
    flags = {line["flag"] for line in lines if "without effect" in line["msg"]}
    assert flags == {"memory-mlock", "backend-bbolt-freelist-type"}


KUBEADM = [
    "--advertise-client-urls=https://10.0.0.1:2379",
    "--cert-file=/etc/kubernetes/pki/etcd/server.crt",
    "--client-cert-auth=true",
    "--data-dir=/var/lib/etcd",
    "--initial-advertise-peer-urls=https://10.0.0.1:2380",
    "--initial-cluster=cp=https://10.0.0.1:2380",
    "--initial-cluster-state=new",
    "--key-file=/etc/kubernetes/pki/etcd/server.key",
    "--listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379",
    "--listen-metrics-urls=http://127.0.0.1:2381",
    "--listen-peer-urls=https://10.0.0.1:2380",
    "--name=cp",
    "--peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt",
    "--peer-client-cert-auth=true",
    "--peer-key-file=/etc/kubernetes/pki/etcd/peer.key",
    "--peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
    "--snapshot-count=10000",
    "--trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
]


@pytest.mark.parametrize(
    "spelling",
    [
        [
            "--experimental-initial-corrupt-check=true",
            "--experimental-watch-progress-notify-interval=5s",
        ],
        ["--feature-gates=InitialCorruptCheck=true", "--watch-progress-notify-interval=5s"],
    ],
)
def test_flags_of_kubeadm_are_accepted(spelling: list[str]) -> None:
    """See spec/config.md case 19."""
    config = loaded(*KUBEADM, *spelling)
    assert config.has_feature("InitialCorruptCheck")
    assert config.watch_progress_notify_interval == 5.0
    assert config.listen_client_urls == ("https://10.0.0.1:2379", "https://127.0.0.1:2379")
    assert config.initial_cluster == {"cp": ("https://10.0.0.1:2380",)}
    assert config.listen_metrics_urls == ("http://127.0.0.1:2381",)


def write(tmp_path: Path, text: str) -> str:
    path = tmp_path / "etcd.yaml"
    path.write_text(text)
    return str(path)


def from_file(tmp_path: Path, text: str, *arguments: str, env: Environment | None = None) -> Config:
    path = write(tmp_path, text + '\nlog-outputs: ["/dev/null"]\n')
    config, log = load([f"--config-file={path}", *arguments], env or {})
    log.close()
    return config


def test_flags_and_environment_variables_are_ignored_if_there_is_a_config_file(
    tmp_path: Path,
) -> None:
    """See spec/config.md case 13 and §1 rule 1."""
    config = from_file(
        tmp_path, "name: filed\nbogus-key: 3", "--data-dir=X", env={"ETCD_NAME": "from-env"}
    )
    assert config.name == "filed"
    assert config.data_dir == "filed.etcd"


def test_config_file_path_can_be_set_by_an_environment_variable(tmp_path: Path) -> None:
    path = write(tmp_path, "name: filed\nlog-outputs: [/dev/null]\n")
    assert load([], {"ETCD_CONFIG_FILE": path})[0].name == "filed"


def test_config_file_values_are_parsed(tmp_path: Path) -> None:
    """See spec/config.md case 14 and §3."""
    config = from_file(
        tmp_path,
        """
auto-compaction-retention: "1"
quota-backend-bytes: 1048576
log-level: warn
heartbeat-interval: 200
grpc-keepalive-min-time: 3000000000
corrupt-check-time: 10s
listen-client-urls: https://127.0.0.1:2,http://127.0.0.1:1
advertise-client-urls: http://127.0.0.1:1
cors: "https://a,https://b"
cipher-suites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256]
feature-gates: LeaseCheckpoint=true
experimental-compaction-batch-limit: 12
socket-options: {reuse-port: true}
client-transport-security:
  cert-file: c.pem
  key-file: k.pem
  client-cert-auth: true
  allowed-hostname: only.one
peer-transport-security:
  cert-file: pc.pem
  allowed-cn: [a, b]
discovery-config:
  client:
    dial-timeout: 1000000000
    auth: {username: u, password: p}
""",
    )
    assert config.auto_compaction_seconds == 3600.0
    assert config.quota_backend_bytes == 1_048_576
    assert config.log_level == "warn"
    assert config.heartbeat_interval == 200
    assert config.grpc_keepalive_min_time == 3.0
    assert config.corrupt_check_time == 10.0
    assert config.listen_client_urls == ("http://127.0.0.1:1", "https://127.0.0.1:2")
    assert config.cors == ("https://a", "https://b")
    assert config.has_feature("LeaseCheckpoint")
    assert config.compaction_batch_limit == 12
    assert config.socket_reuse_port is True
    assert (config.cert_file, config.client_cert_auth) == ("c.pem", True)
    assert config.client_cert_allowed_hostname == ("only.one",)
    assert (config.peer_cert_file, config.peer_cert_allowed_cn) == ("pc.pem", ("a", "b"))
    assert config.discovery_dial_timeout == 1.0
    assert (config.discovery_user, config.discovery_password) == ("u", "p")


def test_empty_config_file_gives_the_defaults(tmp_path: Path) -> None:
    config, log = load([f"--config-file={write(tmp_path, '')}"], {})
    assert (config.name, config.explicit) == ("default", frozenset())
    log.close()


@pytest.mark.parametrize("text", ["8.589934592e+09", "8589934592.0", "8589934592e0"])
def test_integer_options_in_a_config_file_accept_whole_number_floats(
    tmp_path: Path, text: str
) -> None:
    config = from_file(
        tmp_path, f"quota-backend-bytes: {text}\nsnapshot-count: {text}\ncorrupt-check-time: {text}"
    )
    assert config.quota_backend_bytes == config.snapshot_count == 8_589_934_592
    assert config.corrupt_check_time == 8.589934592


def test_empty_values_in_a_config_file_give_the_defaults(tmp_path: Path) -> None:
    text = "listen-client-urls: ''\ncors: ''\ninitial-cluster-state: ''\nmax-wals:"
    config = from_file(tmp_path, text)
    assert config.listen_client_urls == ("http://localhost:2379",)
    assert (config.cors, config.initial_cluster_state, config.max_wals) == ((), "new", 5)


@pytest.mark.parametrize(
    "content",
    [
        b"name: m1\t# first\n",
        b'{\n\t"name": "m1"\n}',
        b"name: m1\n---\n",
        b"name: m1\n---\nname: [unclosed",
        "name: m1\r\n".encode("utf-16"),
        "name: m1\r\n".encode("utf-8-sig"),
        b"NAME: m1",
        b"name: m1\nName: other",
        b"base: &base {name: m1}\n<<: *base",
    ],
)
def test_config_file_is_read_in_every_form_that_etcd_reads(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "etcd.yaml").write_bytes(content)
    assert read_file(str(tmp_path / "etcd.yaml")).values == {"name": "m1"}


def test_keys_in_sections_ignore_case_and_unknown_ones_are_named(tmp_path: Path) -> None:
    text = """
Client-Transport-Security: {trusted-CA-file: ca.crt}
client-transport-security: {Client-Cert-Auth: y}
peer-transport-security: {cipher-suites: [a]}
PeerTLSInfo: {CRLFile: peers.crl}
initial-cluster-token: 22:22
"""
    options = read_file(write(tmp_path, text))
    assert options.values == {
        "trusted-ca-file": "ca.crt",
        "client-cert-auth": True,
        "peer-crl-file": "peers.crl",
        "initial-cluster-token": "22:22",
    }
    [(level, _, fields)] = options.log_lines
    assert (level, fields) == ("warn", {"key": "peer-transport-security.cipher-suites"})


def test_config_file_may_share_settings_through_an_alias(tmp_path: Path) -> None:
    text = "client-transport-security: &tls {auto-tls: true}\npeer-transport-security: {<<: *tls}"
    assert from_file(tmp_path, text).peer_auto_tls


def test_config_file_may_be_json(tmp_path: Path) -> None:
    path = write(tmp_path, json.dumps({"name": "j", "log-outputs": ["/dev/null"]}))
    assert load(["--config-file", path], {})[0].name == "j"


def test_compaction_retention_in_a_config_file_may_be_a_number(tmp_path: Path) -> None:
    """etcd accepts only a string there (§2.7)."""
    text = "auto-compaction-retention: 5\nauto-compaction-mode: revision"
    assert from_file(tmp_path, text).auto_compaction_revisions == 5


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("peer-transport-security: yes please", "invalid peer-transport-security"),
        ("initial-cluster-state: foo", 'unexpected clusterState "foo"'),
        ("listen-peer-urls: http://127.0.0.1:1/x", "unexpected error setting up listen-peer-urls:"),
        ("max-wals: many", 'invalid value "many" for max-wals: parse error'),
        ("max-wals: [1]", "invalid value for max-wals"),
        ("max-wals: true", "invalid value for max-wals"),
        ("pre-vote: 3", "invalid value for pre-vote"),
        ("max-wals: -3", "max-wals"),
        ("- a list", "a mapping of keys to values is expected"),
        ("name: m1\nname: a: b", "error converting YAML to JSON: yaml: line 2: "),
        ("feature-gates: Nope=true", "unrecognized feature gate: Nope"),
        ("name: m1\npre-vote: !!bool m", "line 2: cannot decode the value as a !!bool"),
        ("max-wals: " + "9" * 5000, "cannot decode the value as a !!int"),
        ("log-outputs: [[stderr]]", "invalid value for log-outputs"),
        ("name: &a [*a]", "excessive aliasing"),
        (
            "a0: &a0 {a: b}"
            + "".join(f"\na{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}" for n in range(50)),
            "excessive aliasing",
        ),
        ("name: " + "[" * 100_000 + "]" * 100_000, "exceeded maximum nesting depth"),
        (
            "enable-log-rotation: true\nlog-outputs: [a.log]\n"
            f"log-rotation-config-json: '{'[' * 100_000}'",
            "improperly formatted log rotation config",
        ),
    ],
    ids=lambda text: text[:40],
)
def test_invalid_config_file_causes_exit_status_1(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, reason: str
) -> None:
    code, stderr = rejected(capsys, f"--config-file={write(tmp_path, text)}")
    assert code == 1
    assert reason in stderr


def test_missing_config_file_causes_exit_status_1(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code, stderr = rejected(capsys, f"--config-file={tmp_path / 'none'}")
    assert (code, "no such file or directory" in stderr) == (1, True)
