"""Short descriptions of values for lists of keys."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from console.domain.byte_text import show
from console.domain.values.masking import masked_start
from kvserver.kubernetes.errors import ObjectError
from kvserver.kubernetes.objects import MAGIC, decode

PREVIEW_BYTES = 160
SCANNED_BYTES = 512
"""How much of a value is searched for secrets that begin in its preview."""
SIGNATURES = (
    (b"\x89PNG\r\n\x1a\n", "PNG image"),
    (b"\xff\xd8\xff", "JPEG image"),
    (b"\x1f\x8b", "gzip data"),
    (b"PK\x03\x04", "ZIP file"),
    (b"%PDF-", "PDF file"),
    (b"-----BEGIN CERTIFICATE", "PEM certificate"),
    (b"-----BEGIN", "PEM key"),
)


@dataclass(frozen=True, slots=True)
class Summary:
    """A short description of a value, or its beginning if `is_content` is true."""

    text: str
    is_content: bool = False


def summary_of(value: bytes) -> Summary:
    if value.startswith(MAGIC):
        try:
            return Summary(_object(decode(value)))
        except ObjectError:
            return Summary("Kubernetes object")
    for signature, name in SIGNATURES:
        if value.startswith(signature):
            return Summary(name)
    return Summary(preview(value), is_content=True)


def preview(value: bytes) -> str:
    """The beginning of a value on one line."""
    value = masked_start(value, SCANNED_BYTES)
    head = value[:PREVIEW_BYTES]
    if len(value) > PREVIEW_BYTES:
        # A character cut in two would show as stray bytes.
        head = head.decode(errors="ignore").encode() or head
    text = " ".join(show(head).replace(r"\x0a", " ").replace(r"\x09", " ").split())
    return text + "…" if len(value) > PREVIEW_BYTES else text


def _object(content: dict[str, Any]) -> str:
    """Describe a Kubernetes object, for example as `Pod · Running · node-07`."""
    spec, status = (content.get(part) or {} for part in ("spec", "status"))
    kind = content.get("kind", "")
    facts: list[str] = []
    if kind == "Secret" or kind == "ConfigMap":
        count = len(content.get("data") or {}) + len(content.get("binaryData") or {})
        facts = [f"{count} value{'s' * (count != 1)}"]
    elif kind == "Lease":
        facts = [spec.get("holderIdentity") or "not held"]
    elif kind == "Event":
        facts = [content.get("reason") or "", content.get("message") or content.get("note") or ""]
    elif "phase" in status:
        facts = [status["phase"], spec.get("nodeName") or ""]
    elif "replicas" in spec:
        facts = [f"{status.get('readyReplicas', 0)} of {spec['replicas']} ready"]
    return " · ".join([kind, *filter(None, map(str, facts))])
