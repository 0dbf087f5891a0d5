"""The installations that docs/guides/kubernetes.md and the chart's notes describe."""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import requests

from tests.kubernetes_node.deployment import Kubernetes
from tests.kubernetes_node.guide import Shell, blocks
from tests.support.kubernetes.node import KEYDECK, Node
from tests.support.members.servers import wait_until

SECONDS_MAX = 300
NEW_PASSWORD = "chosen at the first sign-in"
GREETING = "/c/local/key/raw?key=greeting"
CLEAN_UP = """
kubectl delete er,eb,ec --all --all-namespaces || true # there may be no CRDs
helm uninstall keydeck --ignore-not-found
kubectl delete --ignore-not-found namespace/keydeck clusterrole{,binding}/keydeck-operator
kubectl delete jobs,pods,persistentvolumeclaims,secrets --all --now
kubectl delete configmaps --selector app.kubernetes.io/managed-by=keydeck-operator
"""


@pytest.fixture(scope="module")
def clean_node(node: Node) -> Node:
    node.run("bash", "-ec", CLEAN_UP)
    return node


@pytest.fixture
def shell(clean_node: Node, tmp_path: Path) -> Iterator[Shell]:
    shell = Shell(clean_node, tmp_path)
    yield shell
    shell.run(CLEAN_UP)


class Browser:
    """A session with the console at `address` and `port` on the node."""

    def __init__(self, node: Node, address: str, port: int) -> None:
        self._base = f"http://127.0.0.1:{node.forward(address, port)}"
        self._session = requests.Session()
        self._session.trust_env = False
        wait_until(self._responds, SECONDS_MAX, "the console responds", poll_seconds=0.2)

    def get(self, path: str, headers: dict[str, str] | None = None) -> requests.Response:
        url = self._base + path
        return self._session.get(url, headers=headers, allow_redirects=False, timeout=SECONDS_MAX)

    def submit(self, path: str, **fields: str) -> None:
        token = re.findall('name="csrfmiddlewaretoken" value="(.*?)"', self.get(path).text)[0]
        form = {**fields, "csrfmiddlewaretoken": token}
        response = self._session.post(
            self._base + path, form, allow_redirects=False, timeout=SECONDS_MAX
        )
        assert response.status_code == 302, response.text

    def sign_in_first(self, output: str) -> None:
        """Sign in with the temporary password in `output`, and choose another one."""
        (password,) = re.findall(r"Temporary password for admin: (\S+)", output)
        self.submit("/login", username="admin", password=password)
        self.submit("/password", current=password, new=NEW_PASSWORD, again=NEW_PASSWORD)

    def wait_for_greeting(self) -> None:
        wait_until(lambda: self.get(GREETING).text == "hello", SECONDS_MAX, "the key is shown", 0.5)

    def _responds(self) -> bool:
        with suppress(requests.ConnectionError):
            return self.get("/healthz").ok
        return False


def console_service(node: Node, namespace: str) -> Browser:
    query = ("get", "service/keydeck-console", "--output=jsonpath={.spec.clusterIP}")
    return Browser(node, node.kubectl(f"--namespace={namespace}", *query), 80)


def read_through_gateway(kubernetes: Kubernetes, directory: Path) -> str:
    """Sign in and read the greeting with the JSON gateway, as Patroni does."""
    kubernetes.etcd_client("config").close()  # waits until the Service has its rules
    for name, content in kubernetes.secret("config-client-tls").items():
        (directory / name).write_bytes(content)
    base = f"https://127.0.0.1:{kubernetes.port('service', 'config-client', 2379)}/v3"
    with requests.Session() as session:
        session.trust_env, session.verify = False, str(directory / "ca.crt")
        session.cert = (str(directory / "tls.crt"), str(directory / "tls.key"))
        request = {"key": b64encode(b"greeting").decode()}
        assert not session.post(f"{base}/kv/range", json=request).ok
        user = {"name": "app", "password": "example"}
        token = session.post(f"{base}/auth/authenticate", json=user).json()["token"]
        found = session.post(f"{base}/kv/range", json=request, headers={"Authorization": token})
    return b64decode(found.json()["kvs"][0]["value"]).decode()


def lose_quorum(kubernetes: Kubernetes) -> str:
    """Delete two of the three volumes, and return the remaining member."""
    kept = kubernetes.wait_settled("config", 3)["leader"]
    lost = set(kubernetes.names("pod", "config")) - {kept}
    kubernetes.node.kubectl("delete", "pvc", *lost, "--wait=false")
    kubernetes.node.kubectl("delete", "pod", *lost, "--now")
    kubernetes.wait("an outage is reported", lambda: kubernetes.status("config").get("outage"))
    outage = kubernetes.status("config")["outage"]
    assert outage in kubernetes.condition("config", "QuorumLost")["message"]
    return str(kept)


def test_guide_works_from_top_to_bottom(node: Node, shell: Shell, tmp_path: Path) -> None:
    """`test_failures.py` resolves a split."""
    kubernetes = Kubernetes(node)
    shell.follow("Install the operator")
    shell.follow("Create a cluster")
    assert "greeting\nhello\n" in shell.follow("Connect a client")
    assert read_through_gateway(kubernetes, tmp_path) == "hello"
    shell.follow("Change the password")

    shell.run(f"member={lose_quorum(kubernetes)}", *blocks("Recover from a lost quorum"))
    kubernetes.wait_settled("config", 3)
    assert kubernetes.condition("config", "Recovery")["reason"] == "Completed"
    authority = kubernetes.secret("config-client-tls")["ca.crt"]
    shell.follow("Replace the CAs")
    kubernetes.wait_settled("config", 3)
    assert kubernetes.secret("config-client-tls")["ca.crt"] != authority

    shell.follow("Back up a cluster")
    shell.follow("Back up on a schedule")
    shell.follow("Back up continuously")
    shell.run("etcdctl put greeting damaged")
    shell.follow("Change the password")  # the backup has the earlier one
    shell.follow("Restore a backup")
    kubernetes.wait_settled("config", 3)
    assert read_through_gateway(kubernetes, tmp_path) == "hello"

    install, port_forward = blocks("Install the console")
    output = shell.run(install)
    with node.running("sh", "-c", port_forward):
        browser = Browser(node, "127.0.0.1", 8000)
        browser.sign_in_first(output)
        connection = {
            "name": "local",
            "colour": "teal",
            "environment": "development",
            "endpoints": "https://config-client:2379",
        }
        tls = kubernetes.secret("config-client-tls")
        connection |= {"tls_ca": tls["ca.crt"].decode(), "tls_certificate": tls["tls.crt"].decode()}
        password = kubernetes.secret("config-root")["password"].decode()
        browser.submit("/clusters/local", **connection, etcd_user="root", etcd_password=password)
        browser.wait_for_greeting()
        assert "-n default describe etcdcluster config" in browser.get("/c/local/members/add").text
        for host in ("localhost:8000", "keydeck-console", "keydeck-console.default.svc"):
            assert browser.get("/login", {"Host": host}).status_code < 400
        assert "console.hosts" in browser.get("/login", {"Host": "keydeck.example.com"}).text

    shell.follow("Publish the console")
    ingress = {"Host": "keydeck.example.com", "X-Forwarded-Proto": "https"}
    assert console_service(node, "default").get("/login", ingress).status_code == 200

    node.tag_image(KEYDECK, "registry.example/keydeck:0.4.1")
    members = ("get", "pods", "-l=keydeck.dev/cluster=config", "-o=jsonpath={..metadata.uid}")
    before = node.kubectl(*members)
    shell.follow("Upgrade the operator")
    assert "keydeck:0.4.1" in node.kubectl("get", "deployment/keydeck-operator", "--output=wide")
    assert node.kubectl(*members) == before

    uninstall, delete_data = blocks("Uninstall")
    shell.run(uninstall)
    volumes = node.kubectl("get", "pvc", "--output=name")
    assert (volumes.count("/config-"), volumes.count("/keydeck-console")) == (3, 1)
    shell.run(delete_data)
    assert not re.search("/config-|/keydeck", node.kubectl("get", "pvc,secrets", "--output=name"))


def test_commands_in_the_notes_work_with_one_namespace_and_any_user_id(
    node: Node, shell: Shell
) -> None:
    values = (
        "userId=1000680000,operator.namespace=default,"
        "console.enabled=true,console.etcdCluster=config"
    )
    notes = node.helm("install", "keydeck", "deploy/chart", f"--set={values}")
    *commands, port_forward = re.findall("^  (kubectl .*)", notes, re.MULTILINE)
    assert len(commands) == 3
    create_single_member(node, "default")
    node.kubectl("rollout", "status", "deployment/keydeck-operator", "deployment/keydeck-console")
    output = shell.run(*commands)
    with node.running("sh", "-c", port_forward):
        browser = Browser(node, "127.0.0.1", 8000)
        browser.sign_in_first(output)
        browser.wait_for_greeting()

    assert node.kubectl("exec", "deployment/keydeck-operator", "--", "id", "-u") == "1000680000\n"
    operator = "--as=system:serviceaccount:default:keydeck-operator"
    assert "Forbidden" in node.kubectl(operator, "-n=kube-system", "get", "secret/a", fails=True)


def test_plain_manifests_install_the_operator_a_cluster_and_the_console(
    node: Node, shell: Shell, tmp_path: Path
) -> None:
    node.run("make", "manifests", f"MANIFESTS={tmp_path}/dist")
    operator, console = blocks("Install without Helm")
    shell.run(operator)
    create_single_member(node, "keydeck")
    output = shell.run(console)
    browser = console_service(node, "keydeck")
    browser.sign_in_first(output)
    browser.wait_for_greeting()
    images = node.kubectl("-n=keydeck", "get", "pods", "-o=jsonpath={..spec.containers[*].image}")
    assert set(images.split()) == {KEYDECK}


def create_single_member(node: Node, namespace: str) -> None:
    metadata = {"name": "config", "namespace": namespace}
    kind = {"apiVersion": "keydeck.dev/v1alpha1", "kind": "EtcdCluster"}
    node.apply({**kind, "metadata": metadata, "spec": {"image": KEYDECK, "replicas": 1}})
    ready = ("--for=jsonpath={.status.ready}=1/1", f"--timeout={SECONDS_MAX}s")
    node.kubectl(f"--namespace={namespace}", "wait", "etcdcluster/config", *ready)
    put = ("exec", "service/config-client", "--", "etcdctl", "put", "greeting", "hello")
    node.kubectl(f"--namespace={namespace}", *put)
