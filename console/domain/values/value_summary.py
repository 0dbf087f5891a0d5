"""Short descriptions of values for lists of keys."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from console.domain.byte_text import show
from console.domain.values.masking import masked_start
from console.domain.values.page_budget import VALUE_BYTES_MAX, Limit, within_budget
from kvserver.admin.kubernetes_objects.compression import FRAME_MAGIC
from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.objects import MAGIC, decode, try_decompress
from kvserver.admin.values.value_check import apparent_format, content_format

PREVIEW_BYTES = 160
SCANNED_BYTES = 512
"""How much of a value is searched for binary data, and for the start of JSON."""
YAML_BYTES_MAX = 2048
"""How much of a value is parsed to recognize YAML."""
BINARY = re.compile(rb"[\x00-\x08\x0e-\x1f\xf8-\xff]")
EXTENSIONS = {b"yaml": "YAML", b"yml": "YAML", b"toml": "TOML", b"xml": "XML"}
SIGNATURES = (
    (b"\x89PNG\r\n\x1a\n", "PNG image"),
    (b"\xff\xd8\xff", "JPEG image"),
    (b"\x1f\x8b", "gzip data"),
    (FRAME_MAGIC, "Compressed Kubernetes object"),  # damaged, or too large
    (b"PK\x03\x04", "ZIP file"),
    (b"%PDF-", "PDF file"),
    (b"-----BEGIN CERTIFICATE", "PEM certificate"),
    (b"-----BEGIN", "PEM key"),
)


@dataclass(frozen=True, slots=True)
class Summary:
    """A short description of a value, or its beginning."""

    text: str
    label: str = ""
    """The format of the content, such as JSON."""
    has_trailing_space: bool = False
    is_left_out: bool = False
    """Whether the page's limits allowed nothing of the value to be shown."""


LEFT_OUT = Summary("Not previewed", is_left_out=True)


def summary_of(value: bytes, key: bytes = b"", limit: Limit = within_budget) -> Summary:
    """Describe a value in one line, with secrets masked. An extension of `key`, such as .yaml,
    helps to name the format."""
    if value.startswith(FRAME_MAGIC):
        plain = limit(try_decompress, value)
        if plain is None:
            return LEFT_OUT
        value = plain
    if value.startswith(MAGIC):
        return Summary(limit(_object_text, value) or "Kubernetes object")
    for signature, name in SIGNATURES:
        if value.startswith(signature):
            return Summary(name)
    start, has_more = masked_start(value, PREVIEW_BYTES, limit)
    if has_more and not start:
        return LEFT_OUT
    is_padded = not has_more and start.rstrip(b"\r\n").endswith((b" ", b"\t"))
    return Summary(_one_line(start, has_more), _label(key, value), is_padded)


def _object_text(value: bytes) -> str:
    """Describe a Kubernetes object; empty if it can't be decoded."""
    try:
        return _object(decode(value))
    except ObjectError:
        return ""


def _label(key: bytes, value: bytes) -> str:
    if len(value) > VALUE_BYTES_MAX:  # too large to be parsed as JSON
        value = value[: 2 * YAML_BYTES_MAX]
        if apparent_format(value.decode(errors="replace")):
            return "JSON"
    found = content_format(value, yaml_bytes_max=YAML_BYTES_MAX)
    if found:
        return found.upper()
    if BINARY.search(value, 0, SCANNED_BYTES):
        return "Binary"
    _, _, extension = key.rpartition(b".")
    return EXTENSIONS.get(extension.lower(), "Text")


def _one_line(start: bytes, has_more: bool) -> str:
    """The beginning of a value on one line."""
    if has_more:
        # A character cut in two would show as stray bytes.
        start = start.decode(errors="ignore").encode() or start
    text = show(b" ".join(start.split()))
    return text + "…" if has_more else text


def _object(content: dict[str, Any]) -> str:
    """Describe a Kubernetes object, for example as `Pod · Running · node-07`."""
    spec = content.get("spec") or {}
    status = content.get("status") or {}
    kind = content.get("kind", "")
    facts: list[str] = []
    if kind == "Secret" or kind == "ConfigMap":
        count = len(content.get("data") or {}) + len(content.get("binaryData") or {})
        facts = ["1 value" if count == 1 else f"{count} values"]
    elif kind == "Lease":
        facts = [spec.get("holderIdentity") or "not held"]
    elif kind == "Event":
        facts = [content.get("reason") or "", content.get("message") or content.get("note") or ""]
    elif "phase" in status:
        facts = [status["phase"], spec.get("nodeName") or ""]
    elif "replicas" in spec:
        facts = [f"{status.get('readyReplicas', 0)} of {spec['replicas']} ready"]
    return " · ".join([kind, *filter(None, map(str, facts))])
