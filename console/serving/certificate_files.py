"""Reloads the TLS certificates with which the console connects to its cluster. They come from files
that another program renews, such as a mounted Kubernetes Secret."""

from __future__ import annotations

from pathlib import Path

from django.conf import settings

from console.encryption import decrypt, encrypt
from console.models import LOCAL, Cluster
from console.monitoring.background import exclusive
from console.monitoring.ticker import Ticker

RELOAD_SECONDS = 60.0
CA, CERTIFICATE, KEY = "ca.crt", "tls.crt", "tls.key"


def read_certificates() -> None:
    """Copy changed certificate files into the stored cluster connection. Raises OSError."""
    directory = settings.CLUSTER_CERTIFICATES
    if not directory:
        return
    ca, certificate, key = (Path(directory, name).read_text() for name in (CA, CERTIFICATE, KEY))
    cluster = Cluster.objects.get(slug=LOCAL)
    known = (cluster.tls_ca, cluster.tls_certificate, decrypt(cluster.tls_key_encrypted))
    if known != (ca, certificate, key):
        cluster.tls_ca, cluster.tls_certificate = ca, certificate
        cluster.tls_key_encrypted = encrypt(key)
        cluster.save()


def certificate_files() -> Ticker:
    return exclusive("certificates", lambda: RELOAD_SECONDS, read_certificates)
