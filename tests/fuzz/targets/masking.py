"""Fuzzes the masking of secrets. An intact file must show no planted secret and all its ordinary
settings. A damaged or repetitive value must be masked and compared without an error or a hang."""

from __future__ import annotations

import base64
import gzip
from pathlib import Path

from kvserver.admin.history.change_summary import summarize
from kvserver.admin.secrets.secret_masks import harmless_length, labelled, masked
from kvserver.admin.values.value_check import is_json
from tests.fuzz.choices import YAML_TEXTS, Choices
from tests.fuzz.planted_secrets import Planted, planted_secrets

REPEATED_BYTES = 60_000


def check(planted: Planted) -> None:
    shown = masked(planted.value).decode()
    context = f"in\n{shown}\nof\n{planted.value.decode()}"
    harmless = planted.value[: harmless_length(planted.value, 160)]
    for secret in planted.secrets:
        assert secret not in shown, f"{secret} is shown {context}"
        assert secret.encode() not in harmless, f"{secret} counts as harmless {context}"
    for text in planted.visible:
        assert text in shown, f"{text} is hidden {context}"
    assert is_json(shown.encode()) or not is_json(planted.value), f"JSON is broken {context}"


def odd_value(choose: Choices, value: bytes) -> bytes:
    match choose.below(12):
        case 0:
            return value + f"\n{choose.one_of(YAML_TEXTS)}\ntoken: {choose.yaml_value()}".encode()
        case 1:
            return choose.json({"token": ["a"], "b": {"name": "PWD", "value": "c"}}, 4).encode()
        case 2:
            return choose.damaged(
                base64.b64encode(choose.damaged(gzip.compress(value, mtime=0), 2))
            )
        case 3:
            return choose.damaged(value.decode().encode("utf-16"))
        case 4:
            start = choose.below(len(value))
            piece = value[start : start + 1 + choose.below(40)]
            return value[:start] + piece * (REPEATED_BYTES // len(piece)) + value[start:]
        case _:
            return choose.damaged(value)


async def run(choose: Choices, directory: Path) -> None:
    for _ in choose.up_to(8):
        planted = planted_secrets(choose)
        check(planted)
        value = labelled(choose.damaged(b"/app/config", 4), odd_value(choose, planted.value))
        harmless_length(value, 160)
        summarize(planted.value, value)
