"""`kvctl` with certificates that it doesn't verify, or can't use."""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from kvserver.testing.ports import free_port
from tests.support.access.certificates import Authority
from tests.support.members.clusters import cluster_of, running_cluster
from tests.support.members.in_process import running
from tests.support.members.servers import KEYDECK_COMMAND, PROGRAMS, kinds
from tests.tools.cli.calling import call

pytestmark = pytest.mark.integration

CURVE = "ec -pkeyopt ec_paramgen_curve:"


async def health(directory: Path, key_type: str, *names: str) -> str:
    """Start a member for each list of alternative names, and return what `endpoint health` says."""
    command = [str(PROGRAMS / "kvctl"), "endpoint", "health", "--insecure-skip-tls-verify"]
    async with AsyncExitStack() as stack:
        for number, listed in enumerate(names):
            cert, key = f"{directory}/{number}.crt", f"{directory}/{number}.key"
            issue = f"openssl req -x509 -noenc -subj /O=etcd -newkey {key_type} -addext".split()
            issue += [f"subjectAltName={listed}", "-out", cert, "-keyout", key]
            await asyncio.to_thread(subprocess.run, issue, check=True)
            urls = ("https://127.0.0.1:0",)
            member = await stack.enter_async_context(
                running(
                    directory / str(number), cert_file=cert, key_file=key, listen_client_urls=urls
                )
            )
            command += [f"--endpoints=https://{member.address}"]
        command += ["--command-timeout=60s", "--dial-timeout=60s"]
        result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    return str(result.stdout + result.stderr)


@pytest.mark.parametrize("shared", ["IP:127.0.0.1", "DNS:shared"])
async def test_skipping_verification_reaches_all_endpoints(tmp_path: Path, shared: str) -> None:
    output = await health(tmp_path, f"{CURVE}P-384", f"DNS:a,{shared}", f"DNS:b,{shared}")
    assert output.count("is healthy") == 2, output


@pytest.mark.parametrize("key_type", ["Ed25519", f"{CURVE}P-521"])
async def test_unsupported_key_type_is_named(tmp_path: Path, key_type: str) -> None:
    assert key_type.removeprefix(CURVE) in await health(tmp_path, key_type, "IP:127.0.0.1")


@pytest.mark.parametrize(
    ("flag", "problem"),
    [("--cacert=/dev/null", "is empty"), ("--cert={}", "together"), ("--key={}", "together")],
)
def test_incomplete_tls_files_are_refused(flag: str, problem: str) -> None:
    assert problem in call("--endpoints=https://127.0.0.1:1", flag.format(__file__), "get", "k").err


async def test_commands_for_one_endpoint_say_that_it_requires_tls(tmp_path: Path) -> None:
    cert, key = Authority().issue("member", "127.0.0.1").write(tmp_path, "member")
    files = {"cert_file": str(cert), "key_file": str(key)}
    urls = ("https://127.0.0.1:0",)
    async with running(tmp_path / "data", listen_client_urls=urls, **files) as member:
        for words in f"snapshot save {tmp_path}/file", "endpoint status", "defrag":
            command = [PROGRAMS / "kvctl", f"--endpoints={member.address}", *words.split()]
            result = await asyncio.to_thread(subprocess.run, command, capture_output=True)
            assert b"requires TLS" in result.stderr, words


@pytest.mark.parametrize("kind", kinds())
def test_rejected_certificate_is_explained_without_grpcs_log(kind: str, tmp_path: Path) -> None:
    authority = Authority()
    ca, _ = authority.identity.write(tmp_path, "ca")
    member = authority.issue("member", "127.0.0.1")
    cert, key = member.write(tmp_path, "member")
    flags = [f"--cert-file={cert}", f"--key-file={key}", f"--trusted-ca-file={ca}"]
    tls = {
        "tls_ca": authority.certificate,
        "tls_certificate": member.certificate,
        "tls_key": member.key,
    }
    with running_cluster(kind, tmp_path, flags=flags, tls=tls) as [server]:
        command = [PROGRAMS / "kvctl", f"--endpoints={server.client_url}", f"--cacert={ca}"]
        # gRPC logs the alert only if it reads before it writes, so try several times.
        for _ in range(3):
            result = subprocess.run([*command, "get", "k"], capture_output=True, text=True)
            assert result.stderr.startswith("Error: "), result.stderr
            assert "the client certificate is missing or was rejected" in result.stderr


def test_doctor_skips_verification_for_all_members_of_a_bare_endpoint(tmp_path: Path) -> None:
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 2, starts=False) as cluster:
        for member in cluster.members:
            url = f"https://127.0.0.1:{free_port()}"
            listened = f"--listen-client-urls={member.process.client_url},{url}"
            member.process.flags = ["--auto-tls", listened, f"--advertise-client-urls={url}"]
        cluster.start()
        flags = [f"--endpoints={url.removeprefix('https://')}", "--insecure-skip-tls-verify"]
        command = [PROGRAMS / "kvctl", *flags, "doctor"]
        result = subprocess.run(command, capture_output=True, text=True)
    assert "m0 and m1 run Keydeck" in result.stdout, result.stdout + result.stderr


@pytest.mark.parametrize("command", ["doctor", "endpoint health --cluster"])
def test_verification_is_skipped_if_each_certificate_has_another_name(tmp_path, command) -> None:
    authority = Authority()
    with cluster_of(tmp_path, *[KEYDECK_COMMAND] * 2, starts=False) as cluster:
        for number, member in enumerate(cluster.members):
            cert, key = authority.issue("member", f"m{number}.test").write(tmp_path, f"m{number}")
            url = f"https://127.0.0.1:{free_port()}"
            member.process.flags = [
                *(f"--cert-file={cert}", f"--key-file={key}", f"--advertise-client-urls={url}"),
                f"--listen-client-urls={member.process.client_url},{url}",
            ]
        cluster.start()
        flags = [f"--endpoints={url}", "--insecure-skip-tls-verify", *command.split()]
        result = subprocess.run([PROGRAMS / "kvctl", *flags], capture_output=True, text=True)
    output = result.stdout + result.stderr
    assert "m0 and m1 run Keydeck" in output or output.count("is healthy") == 2, output


SAVED_AS = {
    "byte order mark": lambda data: b"\xef\xbb\xbf" + data.replace(b"\n", b"\r\n"),
    "empty lines": lambda data: data.replace(b"\n", b"\n\n"),
    "doubled carriage returns": lambda data: data.replace(b"\n", b"\r\r\n"),
}


@pytest.mark.parametrize("form", SAVED_AS)
async def test_member_and_kvctl_accept_the_same_pem_files(tmp_path: Path, form: str) -> None:
    authority = Authority()
    ca, _ = authority.identity.write(tmp_path, "ca")
    cert, key = authority.issue("member", "127.0.0.1").write(tmp_path, "member")
    for path in (ca, cert, key):
        path.write_bytes(SAVED_AS[form](path.read_bytes()))
    async with running(
        tmp_path / "data",
        cert_file=str(cert),
        key_file=str(key),
        trusted_ca_file=str(ca),
        listen_client_urls=("https://127.0.0.1:0",),
    ) as member:
        command = [PROGRAMS / "kvctl", "put", "k", "v", f"--endpoints=https://{member.address}"]
        command += [f"--cacert={ca}", f"--cert={cert}", f"--key={key}", "--command-timeout=60s"]
        result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert result.stdout == "OK\n", result.stderr
