"""Traefik, CoreDNS and Patroni judge the keys that `kvctl import` has written.

All programs listen on loopback, and are configured so that they contact nothing else."""

from __future__ import annotations

import json
import re
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import pytest

from kvserver.testing.ports import free_port, free_ports
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess, wait_until
from tests.support.programs.tools import coredns_programs, standalone_patroni, traefik_programs

pytestmark = pytest.mark.system("guides")

GUIDE = Path(__file__).parents[4] / "docs/guides/configuration.md"
SECONDS_MAX = 60
TRAEFIK_FILE = """\
http:
  routers:
    shop:
      rule: PathPrefix(`/shop`)
      entryPoints:
        - websecure
      middlewares: [strip, headers, compress]
      priority: 10
      service: canary
      tls: {}
    admin:
      rule: "PathPrefix(`/admin`) && Method(`GET`)"
      entryPoints: [web, websecure]
      middlewares: []
      service: shop
  middlewares:
    strip:
      stripPrefix:
        prefixes: [/a, /b, /c, /d, /e, /f, /g, /h, /i, /shop]
    headers:
      headers:
        customRequestHeaders:
          X-Country: "NO"
        accessControlAllowMethods: [GET, OPTIONS]
        stsSeconds: 31536000
        frameDeny: true
    compress:
      compress: {}
    office:
      ipAllowList:
        sourceRange:
          - 127.0.0.1/32
          - 192.0.2.0/24
    limit:
      rateLimit: {average: 100, period: 1m, burst: 50}
  services:
    canary:
      weighted:
        services:
          - name: shop
            weight: 3
          - {name: next, weight: 1}
    shop:
      loadBalancer:
        passHostHeader: false
        sticky:
          cookie: {name: shop, secure: true}
        servers:
          - url: BACKEND
    next:
      loadBalancer:
        servers:
          - url: BACKEND
          - url: BACKEND/
tcp:
  routers:
    db:
      rule: HostSNI(`db.example.com`)
      entryPoints: [websecure]
      service: db
      tls:
        passthrough: true
  services:
    db:
      loadBalancer:
        servers:
          - address: 127.0.0.1:1
"""
PATRONI_FILE = """\
- key: /service/shop/config
  value:
    ttl: TTL
    loop_wait: 1
    retry_timeout: 10
    postgresql:
      use_pg_rewind: true
      parameters: {max_connections: 200, hot_standby: "on"}
      pg_hba:
        - host all all 127.0.0.1/32 scram-sha-256
"""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[ServerProcess]:
    with running_cluster(KEYDECK, tmp_path) as [one]:
        yield one


@pytest.fixture
def start(server, tmp_path: Path) -> Iterator[Callable[..., None]]:
    """A function that starts a program for the rest of the test. pytest captures its output."""
    with ExitStack() as stack:

        def start(*command: object, **environment: str) -> None:
            arguments = list(map(str, command))
            process = subprocess.Popen(arguments, cwd=tmp_path, env=environment)
            stack.callback(process.wait)
            stack.callback(process.kill)

        yield start


@pytest.fixture
def imported(kvctl, tmp_path: Path):
    def run(text: str, *options: str):
        (tmp_path / "imported.yaml").write_text(text)
        return kvctl("import", str(tmp_path / "imported.yaml"), "--yes", *options)

    return run


class EchoPath(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.path.encode())


@pytest.fixture
def backend() -> Iterator[str]:
    """The URL of a web server that answers with the request's path."""
    with ThreadingHTTPServer(("127.0.0.1", 0), EchoPath) as web:
        threading.Thread(target=web.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{web.server_port}"
        web.shutdown()


def get(port: int, path: str, *, is_tls: bool = False) -> tuple[int, str]:
    """Return the status and the body. The status is 0 if nothing answers yet."""
    connection = HTTPConnection("127.0.0.1", port, timeout=SECONDS_MAX)
    if is_tls:
        context = ssl._create_unverified_context()  # Traefik makes up a certificate
        connection = HTTPSConnection("127.0.0.1", port, timeout=SECONDS_MAX, context=context)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    except (OSError, HTTPException):
        return 0, ""
    finally:
        connection.close()


def guide_file(name: str) -> str:
    [text] = re.findall(rf"save as {name} -->\s*```yaml\n(.*?) *```", GUIDE.read_text(), re.DOTALL)
    return text


class Traefik:
    def __init__(self, start: Callable[..., None], *provider: str) -> None:
        self.web, self.websecure, self._api = free_ports(3)
        start(
            traefik_programs() / "traefik",
            "--global.checkNewVersion=false",
            "--global.sendAnonymousUsage=false",
            "--api.insecure",
            "--api.dashboard=false",
            f"--entryPoints.web.address=127.0.0.1:{self.web}",
            f"--entryPoints.websecure.address=127.0.0.1:{self.websecure}",
            f"--entryPoints.traefik.address=127.0.0.1:{self._api}",
            "--providers.providersThrottleDuration=10ms",
            *provider,
        )

    def configuration(self) -> dict[str, dict]:
        """Return the routers, middlewares and services, without the name of their provider."""
        status, text = get(self._api, "/api/rawdata")
        sections = json.loads(re.sub("@file|@etcd", "", text)) if status == 200 else {}
        return {
            f"{section}/{name}": item | {"usedBy": sorted(item.get("usedBy", []))}
            for section, items in sections.items()
            for name, item in items.items()
            if not name.endswith("@internal")
        }

    def loaded(self) -> dict[str, dict]:
        wait_until(self.configuration, SECONDS_MAX, "Traefik has loaded a configuration")
        return self.configuration()


def from_file(start, path: Path, text: str) -> Traefik:
    path.write_text(text)
    return Traefik(start, f"--providers.file.filename={path}")


def from_keys(start, server: ServerProcess, *options: str) -> Traefik:
    return Traefik(start, f"--providers.etcd.endpoints={server.endpoint}", *options)


def test_traefik_loads_the_same_configuration_from_a_file_and_from_its_keys(
    server, start, imported, backend: str, tmp_path: Path
) -> None:
    text = TRAEFIK_FILE.replace("BACKEND", backend)
    refused = imported(text, "--prefix=traefik/")
    assert refused.code and "for Traefik, that is true" in refused.err
    assert imported(text.replace("{}", "true"), "--prefix=traefik/").code == 0

    traefik = from_keys(start, server)
    expected = from_file(start, tmp_path / "routes.yaml", text).loaded()
    assert len(expected) == 12 and {item["status"] for item in expected.values()} == {"enabled"}
    assert traefik.loaded() == expected
    assert get(traefik.websecure, "/shop/cart", is_tls=True) == (200, "/cart")
    assert get(traefik.websecure, "/shop/cart")[0] == 404


def test_traefik_follows_an_import_that_shortens_a_list(
    server, start, imported, backend: str, tmp_path: Path
) -> None:
    old = TRAEFIK_FILE.replace("BACKEND", backend)
    new = old.replace("[strip, headers, compress]", "[headers]")
    assert imported(old.replace("{}", "true"), "--prefix=traefik/").code == 0
    traefik = from_keys(start, server)
    traefik.loaded()

    assert imported(new.replace("{}", "true"), "--prefix=traefik/").code
    assert imported(new.replace("{}", "true"), "--prefix=traefik/", "--prune=traefik/").code == 0
    expected = from_file(start, tmp_path / "routes.yaml", new).loaded()
    wait_until(lambda: traefik.configuration() == expected, SECONDS_MAX, "Traefik has reloaded")
    assert get(traefik.websecure, "/shop/cart", is_tls=True) == (200, "/shop/cart")


def test_traefik_accepts_the_remedies_for_an_empty_section_and_a_template(
    server, start, imported, backend: str, tmp_path: Path
) -> None:
    valid = guide_file("routes.yaml").replace("http://127.0.0.1:8001", backend)
    section = "     middlewares:\n"
    text = valid.replace("/shop`", '/{{ print "shop" }}`') + section + "     #  old: {}\n"
    expected = from_file(start, tmp_path / "routes.yaml", text).loaded()

    assert "remove its line" in imported(text, "--prefix=traefik/").err
    previewed = imported(text.replace(section, ""), "--prefix=traefik/", "--dry-run")
    assert "write the resulting text" in previewed.out
    assert "!" not in imported(valid, "--prefix=traefik/").out
    assert from_keys(start, server).loaded() == expected


def test_traefik_accepts_the_remedies_for_a_full_name_and_for_yes(
    server, start, imported, tmp_path: Path
) -> None:
    text = "http: {middlewares: {safe: {headers: {frameDeny: yes}}}}"
    expected = from_file(start, tmp_path / "routes.yaml", text.replace("yes", "true")).loaded()
    nested = f"traefik: {{{text}}}"
    assert "--strip-prefix" in imported(nested, "--prefix=traefik/").err
    options = ("--prefix=traefik/", "--strip-prefix=traefik/")
    assert "Write true or false" in imported(nested, *options, "--dry-run").out
    assert imported(nested.replace("yes", "true"), *options).code == 0
    assert from_keys(start, server).loaded() == expected


def test_traefik_splits_an_item_at_a_comma_as_the_guide_says(server, start, imported) -> None:
    http = {"middlewares": {"strip": {"stripPrefixRegex": {"regex": ["/a{2,3}"]}}}}
    assert imported(json.dumps(http), "--prefix=traefik/http/").code == 0
    loaded = from_keys(start, server).loaded()
    assert loaded["middlewares/strip"]["stripPrefixRegex"]["regex"] == ["/a{2", "3}"]


def test_traefik_keeps_the_order_of_long_lists(server, start, imported) -> None:
    paths = [f"/{number}" for number in range(101)]
    servers = [{"url": f"http://127.0.0.1:1/{number}"} for number in range(11)]
    http = {
        "middlewares": {"strip": {"stripPrefix": {"prefixes": paths}}},
        "services": {"shop": {"loadBalancer": {"servers": servers}}},
    }
    assert imported(json.dumps(http), "--prefix=traefik/http/").code == 0
    loaded = from_keys(start, server).loaded()
    assert loaded["middlewares/strip"]["stripPrefix"]["prefixes"] == paths
    assert loaded["services/shop"]["loadBalancer"]["servers"] == servers


def test_traefik_serves_the_guides_file_with_the_guides_permission(
    server, start, imported, done, backend: str, tmp_path: Path, capfd
) -> None:
    text = guide_file("routes.yaml").replace("http://127.0.0.1:8001", backend)
    assert imported(text, "--prefix=traefik/").code == 0
    for user, prefix in (("right", "traefik"), ("narrow", "traefik/")):
        done("user", "add", f"{user}:password")
        done("role", "add", user)
        done("role", "grant-permission", user, "--prefix", "read", prefix)
        done("user", "grant-role", user, user)
    done("user", "add", "root:password")
    done("auth", "enable")

    def as_user(name: str) -> Traefik:
        login = (f"--providers.etcd.username={name}", "--providers.etcd.password=password")
        return from_keys(start, server, *login)

    traefik = as_user("right")
    assert traefik.loaded() == from_file(start, tmp_path / "routes.yaml", text).loaded()
    assert get(traefik.web, "/blog") == (200, "/blog")
    assert (
        imported(text.replace("/blog", "/news"), "--prefix=traefik/", "--user=root:password").code
        == 0
    )
    wait_until(lambda: get(traefik.web, "/news")[0] == 200, SECONDS_MAX, "Traefik has reloaded")

    narrow = as_user("narrow")
    wait_until(lambda: "permission denied" in "".join(capfd.readouterr()), SECONDS_MAX, "a refusal")
    assert not narrow.configuration()


def test_coredns_answers_with_changed_and_added_records(
    server, start, imported, tmp_path: Path
) -> None:
    port = free_port()
    (tmp_path / "Corefile").write_text(
        f"example.com:{port} {{\n bind 127.0.0.1\n etcd {{\n  endpoint {server.client_url}\n }}\n}}"
    )

    def addresses(host: str = "www") -> list[str]:
        with suppress(OSError, EOFError, dns.exception.Timeout):
            question = dns.message.make_query(f"{host}.example.com", "A")
            response = dns.query.tcp(question, "127.0.0.1", SECONDS_MAX, port)
            return [f"{record} {records.ttl}" for records in response.answer for record in records]
        return []

    text = guide_file("dns.yaml")
    assert imported(text).code == 0
    start(coredns_programs() / "coredns")
    wait_until(addresses, SECONDS_MAX, "CoreDNS answers")
    assert addresses() == ["192.0.2.7 60"]

    assert imported("/skydns/com/example/www: {host: 192.0.2.70, ttl: 60}").code
    assert addresses() == ["192.0.2.7 60"]
    assert imported(text.replace("192.0.2.7", "192.0.2.70")).code == 0
    assert addresses() == ["192.0.2.70 60"]

    name = "/skydns/com/example/shop"
    assert imported(f"- {{key: {name}/one, value: {{host: 192.0.2.1, ttl: 60}}}}").code == 0
    refused = imported(f"{name}/two: {{host: 192.0.2.2, ttl: 60}}")
    assert "list of entries" in refused.err and "JSON in quotes" in refused.err
    assert addresses("shop") == ["192.0.2.1 60"]
    assert imported(f"- {{key: {name}/two, value: {{host: 192.0.2.2, ttl: 60}}}}").code == 0
    assert imported(f"""{name}/three: '{{"host": "192.0.2.3", "ttl": 60}}'""").code == 0
    assert sorted(addresses("shop")) == [f"192.0.2.{number} 60" for number in (1, 2, 3)]


def test_patroni_applies_a_changed_configuration(
    server, start, imported, done, tmp_path: Path
) -> None:
    """The cluster counts as initialized and has no leader, so Patroni starts no PostgreSQL."""
    api, postgres = free_ports(2)
    settings = {
        "scope": "shop",
        "name": "db1",
        "etcd3": {"host": server.endpoint},
        "restapi": {"listen": f"127.0.0.1:{api}"},
        "watchdog": {"mode": "off"},
        "postgresql": {
            "listen": f"127.0.0.1:{postgres}",
            "data_dir": str(tmp_path / "postgres"),
            "pgpass": str(tmp_path / "pgpass"),
            "authentication": {"superuser": {"username": "a"}, "replication": {"username": "b"}},
        },
    }
    (tmp_path / "patroni.yml").write_text(json.dumps(settings))
    done("put", "/service/shop/initialize", "1")
    assert imported(PATRONI_FILE.replace("TTL", "30")).code == 0
    start(sys.executable, "-m", "patroni", "patroni.yml", PYTHONPATH=str(standalone_patroni()))

    def has_lease_of(seconds: int) -> bool:
        member = json.loads(done("get", "/service/shop/members/db1", "-w", "json"))
        leases = (done("lease", "timetolive", f"{kv['lease']:x}") for kv in member.get("kvs", []))
        return any(f"TTL({seconds}s)" in lease for lease in leases)

    wait_until(lambda: has_lease_of(30), SECONDS_MAX, "Patroni has registered")
    assert imported("/service/shop/config: {ttl: 45}").code
    assert imported(PATRONI_FILE.replace("TTL", "45")).code == 0
    wait_until(lambda: has_lease_of(45), SECONDS_MAX, "Patroni uses the new ttl")
    assert json.loads(get(api, "/config")[1])["postgresql"] == {
        "use_pg_rewind": True,
        "parameters": {"max_connections": 200, "hot_standby": "on"},
        "pg_hba": ["host all all 127.0.0.1/32 scram-sha-256"],
    }
