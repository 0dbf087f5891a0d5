"""The node's own control plane moves to Keydeck and back, as docs/guides/kubernetes.md describes.

The node stays usable, but a failure would break it, so this module's name sorts last.
"""

from __future__ import annotations

import re
from pathlib import Path

from tests.kubernetes_node.guide import Shell
from tests.support.kubernetes.node import KEYDECK, Node
from tests.support.programs.etcd_binaries import etcd_release

IMAGE = "registry.example/keydeck/etcd:3.7.5-keydeck"
MANIFEST = "/etc/kubernetes/manifests/etcd.yaml"
UPGRADE = """
kubectl --namespace kube-system get configmap kubeadm-config -o yaml |
  sed s/keydeck.0.4.0/keydeck.0.4.1/ | kubectl replace -f -
kubeadm upgrade apply "$(kubeadm version -o short | grep -o '^v[0-9.]*')" --yes --force \
  --ignore-preflight-errors=all --skip-phases=preflight,addon,kubelet-config
until etcdctl endpoint health; do sleep 2; done
"""
"""Upgrades to the same version of Kubernetes, the only one here, and to another Keydeck tag."""


def test_control_plane_moves_to_keydeck_through_an_upgrade_and_back(
    node: Node, tmp_path: Path
) -> None:
    def write(name: str) -> None:
        shell.run(f"kubectl create configmap {name}", f"kubectl label configmap {name} moved=yes")

    def image() -> str:
        return str(re.findall(r"image: (\S+)", node.run("cat", MANIFEST))[0])

    shell, original = Shell(node, tmp_path), image()
    for version in ("0.4.0", "0.4.1"):
        node.tag_image(KEYDECK, f"{IMAGE}.{version}")
    write("on-etcd")
    shell.follow("Move a kubeadm control plane to Keydeck")
    write("on-keydeck")

    shell.run(UPGRADE)
    assert image() == f"{IMAGE}.0.4.1"
    write("after-upgrade")

    old = etcd_release("3.6")  # the release that kubeadm's image has outside of these tests
    node.pack_image(original, old.etcd, old.etcdctl)
    output = shell.follow("Move a kubeadm control plane back to etcd")
    assert "Converted. Start etcd 3.6" in output
    assert '"version":"3.6.' in shell.run("etcdctl endpoint status -w json")
    assert "keydeck" not in node.kubectl("-n=kube-system", "get", "cm/kubeadm-config", "-o=yaml")
    write("back-on-etcd")
    assert node.kubectl("delete", "configmaps", "--selector=moved=yes").count("deleted") == 4
