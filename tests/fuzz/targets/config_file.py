"""Fuzzes the server's configuration file, from its bytes to a validated configuration."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from kvserver.config import logging
from kvserver.config.complete import complete
from kvserver.config.config_file import read_file
from kvserver.config.errors import ConfigError
from kvserver.config.flags import Flag, lookup, option_names
from kvserver.config.sources import resolve_older_names
from kvserver.config.validate import warnings
from tests.fuzz.choices import YAML_TEXTS, Choices

FLAGS = [flag for name in option_names() if (flag := lookup(name))]
USUAL = (
    *("true", "n", "0", "5", "1000", "10s", "1h", "revision", "existing", "TLS1.3", "[stderr]"),
    *("http://0.0.0.0:2379", "https://[::1]:2380", "unix://a:1", "default=http://localhost:2380"),
    *("InitialCorruptCheck=true", "jwt,sign-method=HS256,ttl=5m", "8.589934592e+09", "[a.log]"),
)
ROTATION = {"maxsize": 1, "maxage": 2, "maxbackups": 3, "compress": True}


def value_of(choose: Choices, flag: Flag) -> str:
    match choose.below(8):
        case 0:
            return choose.yaml_value()
        case 1:
            return json.dumps(choose.text() + choose.one_of(("", "s", "h", "=true", ":1")))
        case 2:
            return json.dumps(choose.damaged(choose.one_of(USUAL).encode()).decode("latin-1"))
        case 3 | 4:
            return choose.one_of(USUAL)
        case _:
            return json.dumps(flag.default)


def file_text(choose: Choices) -> str:
    lines = []
    for _ in choose.up_to(4):
        flag = choose.one_of(FLAGS)
        names = flag.file_key.split(".")
        lines += [f"{'  ' * depth}{name}:" for depth, name in enumerate(names)]
        lines[-1] += f" {value_of(choose, flag)}"
    if choose.one_in(8):
        rotation = json.dumps(choose.json(ROTATION, 4))
        lines += ["enable-log-rotation: true", "log-outputs: [a.log]"]
        lines += [f"log-rotation-config-json: {rotation}"]
    if choose.one_in(8):
        lines.append(choose.one_of((*YAML_TEXTS, f"? {choose.yaml_value()}\n: 1")))
    return choose.one_of(("\n", "\r\n")).join(lines)


async def run(choose: Choices, directory: Path) -> None:
    path = directory / "etcd.yaml"
    for _ in choose.up_to(20):
        encoding = choose.one_of(("utf-8", "utf-8", "utf-8-sig", "utf-16"))
        path.write_bytes(choose.damaged(file_text(choose).encode(encoding), 6))
        with suppress(ConfigError):
            config = complete(resolve_older_names(read_file(str(path))))
            list(warnings(config))
            logging._rotation(config)  # `make_logger` would also create the files that are named
