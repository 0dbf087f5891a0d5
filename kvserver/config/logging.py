"""Creates the logger from the configuration (spec/config.md §6)."""

from __future__ import annotations

import json
from typing import NoReturn

from kvserver.config.config import Config
from kvserver.config.errors import ConfigError
from kvserver.observability.log_queue import QueuedSink
from kvserver.observability.log_rotation import FileSink, Rotation
from kvserver.observability.logs import FORMATS, LEVELS, JournalSink, Logger, Sink, StreamSink

DESCRIPTORS_BY_OUTPUT = {"default": 2, "stderr": 2, "stdout": 1}
NULL_DEVICE = "/dev/null"
JOURNAL = "systemd/journal"
MAXSIZE_MEGABYTES_DEFAULT = 100
"""The default of `maxsize`, the log file size that triggers rotation."""
_MEGABYTE = 1 << 20
_ROTATION_TYPES = {
    "maxsize": int,
    "maxage": int,
    "maxbackups": int,
    "localtime": bool,
    "compress": bool,
}


def make_logger(config: Config) -> Logger:
    """Create the logger, which must be closed before the process exits. Raises `ConfigError` for
    invalid outputs or rotation settings."""
    rotation = _rotation(config)
    line = FORMATS[config.log_format]
    outputs = () if NULL_DEVICE in config.log_outputs else dict.fromkeys(config.log_outputs)
    sinks = tuple(QueuedSink(_open_sink(output, rotation), line) for output in outputs)
    return Logger(sinks, LEVELS[config.log_level], line)


def _open_sink(output: str, rotation: Rotation) -> Sink:
    if output in DESCRIPTORS_BY_OUTPUT:
        return StreamSink(DESCRIPTORS_BY_OUTPUT[output])
    if output == JOURNAL:
        return JournalSink()
    try:
        return FileSink(output, rotation)
    except OSError as error:
        raise ConfigError(f"cannot open the log output {output!r}: {error.strerror}") from None


def _rotation(config: Config) -> Rotation:
    if not config.enable_log_rotation:
        return Rotation()
    files = [
        output
        for output in config.log_outputs
        if output not in DESCRIPTORS_BY_OUTPUT and output != JOURNAL
    ]
    if len(files) != 1:
        raise ConfigError(
            "--log-outputs requires a single file path when --log-rotate-config-json is defined"
        )
    try:
        settings = json.loads(config.log_rotation_config_json)
    except json.JSONDecodeError as error:
        is_truncated = error.pos >= len(error.doc.rstrip())
        reason = "unexpected end of JSON input" if is_truncated else str(error)
        raise ConfigError(f"improperly formatted log rotation config: {reason}") from None
    except (ValueError, RecursionError) as error:  # too many digits, or too many brackets
        raise ConfigError(f"improperly formatted log rotation config: {error}") from None
    if not isinstance(settings, dict):
        _reject_json(settings, "value of type embed.logRotationConfig")
    for name, value in settings.items():
        expected = _ROTATION_TYPES.get(name)
        if expected and type(value) is not expected:
            _reject_json(
                value, f"struct field logRotationConfig.Logger.{name} of type {expected.__name__}"
            )
    return Rotation(
        bytes_max=(settings.get("maxsize") or MAXSIZE_MEGABYTES_DEFAULT) * _MEGABYTE,
        days_max=max(settings.get("maxage", 0), 0),
        backups_max=max(settings.get("maxbackups", 0), 0),
        is_local_time=settings.get("localtime", False),
        is_compressed=settings.get("compress", False),
    )


def _reject_json(value: object, location: str) -> NoReturn:
    """Raise etcd's error for a value of the wrong type in `--log-rotation-config-json`."""
    kinds = {str: "string", bool: "bool", list: "array", dict: "object", int: "number"}
    kind = kinds.get(type(value), f"number {value}")
    raise ConfigError(
        f"invalid log rotation config: json: cannot unmarshal {kind} into Go {location}"
    )
