"""Debian's nginx in front of a console, by default with the guide's configuration."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent

import trustme

from console.serving.ports import taken
from kvserver.testing.ports import free_ports
from tests.support.members.servers import wait_until
from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.programs.tools import system_program

TEMPORARY = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


def guide_block(language: str) -> str:
    guide = (REPOSITORY / "docs/guides/console-setup.md").read_text()
    section = guide.partition("## Put the console behind nginx")[2]
    return dedent(re.findall(rf"```{language}\n(.*?) *```", section, re.DOTALL)[0])


def guide_location() -> str:
    """Return the content of the `server` block, without its address and certificate."""
    return guide_block("nginx").rpartition("\n\n")[2].removesuffix("}\n")


def guide_settings() -> dict[str, str]:
    settings = guide_block("ini").replace("ops.example.com", "localhost")
    return dict(line.split("=") for line in settings.splitlines())


@contextmanager
def running_nginx(directory: Path, location: str, console_port: int) -> Iterator[tuple[str, str]]:
    """Yield the HTTP and the HTTPS origin. It runs as one process, for any user."""
    plain, secure = free_ports(2)
    certificate = trustme.CA().issue_cert("localhost")
    certificate.private_key_and_cert_chain_pem.write_to_path(directory / "tls.pem")
    counters = guide_block("nginx").partition("\n\n")[0]
    (directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid nginx.pid; events {{}}
        http {{
            access_log off;
            {counters}
            {" ".join(f"{name}_temp_path {name};" for name in TEMPORARY)}
            server {{
                listen 127.0.0.1:{plain}; listen 127.0.0.1:{secure} ssl;
                ssl_certificate tls.pem; ssl_certificate_key tls.pem;
                {location.replace(":8000", f":{console_port}")}
            }}
        }}""")
    command = [system_program("nginx"), "-p", str(directory), "-c", "nginx.conf", "-e", "stderr"]
    with subprocess.Popen(command) as process:
        try:
            wait_until(lambda: taken("127.0.0.1", secure), 60, "nginx listens")
            yield f"http://localhost:{plain}", f"https://localhost:{secure}"
        finally:
            process.terminate()
