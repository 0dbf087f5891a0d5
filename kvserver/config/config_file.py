"""Reads options from a config file, as etcd does (spec/config.md §3)."""

from __future__ import annotations

import reprlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from kvserver.config.errors import ConfigError
from kvserver.config.flags import FLAGS, NO_FILE_KEY, Flag, lookup, option_names
from kvserver.config.sources import Options
from kvserver.config.values import BOOL, DURATION, INT, STRING, STRINGS

KeyPath = tuple[str, ...]
"""The names of a key's sections, and the key's own name. All are in lower case."""

GO_FIELDS = {"ClientTLSInfo.CRLFile": "client-crl-file", "PeerTLSInfo.CRLFile": "peer-crl-file"}
"""Flags for which etcd has no key, but which it reads under the names of its Go fields."""


def read_file(path: str) -> Options:
    """Read a YAML or JSON file. Unknown keys cause a warning. Raises `ConfigError` if the file
    can't be read or has an invalid value."""
    flags = _flags_by_key()
    sections = {key[:length] for key in flags for length in range(1, len(key))}
    options = Options()
    for names, value in _entries(_read_document(path), (), sections):
        flag = flags.get(_folded(names))
        if flag is None:
            options.log("warn", "unrecognized key in the configuration file", key=".".join(names))
            options.unknown_keys[".".join(names)] = value
        elif value is not None and (value != "" or flag.kind is STRING):
            try:
                options.values[flag.name] = _file_value(flag, value)
            except ConfigError as error:
                options.reject_value(flag.name, str(error))
    return options


def _read_document(path: str) -> Mapping[Any, Any]:
    """Return the file's first document; etcd ignores the others."""
    # Imported here, because the import is slow and few members have a config file.
    import yaml

    from kvserver.platform.yaml_values import YamlLoader

    try:
        document = next(yaml.load_all(Path(path).read_bytes(), YamlLoader), None)
    except OSError as error:
        raise ConfigError(f"open {path}: {(error.strerror or str(error)).lower()}") from None
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        location = f"line {mark.line + 1}: " if mark is not None else ""
        problem = getattr(error, "problem", None) or str(error).splitlines()[0]
        raise ConfigError(f"error converting YAML to JSON: yaml: {location}{problem}") from None
    if document is None:
        return {}
    if not isinstance(document, dict):
        raise ConfigError(f"error parsing {path}: a mapping of keys to values is expected")
    return document


def _flags_by_key() -> dict[KeyPath, Flag]:
    flags = filter(None, map(lookup, option_names()))
    by_key = {flag.file_key: flag for flag in flags if flag.key != NO_FILE_KEY}
    by_key |= {key: FLAGS[name] for key, name in GO_FIELDS.items()}
    return {_folded(tuple(key.split("."))): flag for key, flag in by_key.items()}


def _folded(names: tuple[str, ...]) -> KeyPath:
    return tuple(name.casefold() for name in names)


def _entries(
    mapping: Mapping[Any, Any], parents: tuple[str, ...], sections: set[KeyPath]
) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield each value with the names of its sections and key, as they were written.

    etcd ignores the case of keys, and reads them in sorted order. So if two keys differ only in
    case, the one in lower case comes last and wins."""
    for name, value in sorted(mapping.items(), key=lambda item: str(item[0])):
        names = (*parents, str(name))
        if _folded(names) not in sections:
            yield names, value
        elif isinstance(value, Mapping):
            yield from _entries(value, names, sections)
        elif value is not None:
            raise ConfigError(f"invalid {'.'.join(names)}: expected a mapping of keys to values")


def _file_value(flag: Flag, value: Any) -> Any:
    kind = flag.kind
    if isinstance(value, float) and value.is_integer() and kind is not STRING:
        value = int(value)  # Templates write large numbers as 8.589934592e+09.
    if kind is BOOL and value in ("y", "Y", "n", "N"):  # booleans for Go, but not for PyYAML
        value = value.lower() == "y"
    if isinstance(value, bool):  # a bool would also pass as an int
        has_valid_type = kind is BOOL
    elif kind is STRINGS and isinstance(value, list):
        has_valid_type = all(isinstance(item, str | int | float | None) for item in value)
    else:
        has_valid_type = isinstance(value, (str, *kind.file_types))
    if not has_valid_type:
        problem = f"expected {kind.name or 'bool'}, got {reprlib.repr(value)}"
        raise ConfigError(f"invalid value for {flag.file_key}: {problem}")
    if kind is STRINGS and isinstance(value, list):
        return tuple(str(item) for item in value)
    try:
        if kind is DURATION and isinstance(value, int):
            return INT.parse(str(value)) / 1e9  # as in Go, a plain number means nanoseconds
        return kind.parse(str(value))
    except ValueError as error:
        raise ConfigError(_invalid_value_message(flag, str(value), error)) from None


def _invalid_value_message(flag: Flag, text: str, error: ValueError) -> str:
    if flag.name == "initial-cluster-state":
        return f'unexpected clusterState "{text}"'
    if flag.kind.name == "urls":
        return f"unexpected error setting up {flag.file_key}: {error}"
    return f'invalid value "{text}" for {flag.file_key}: {error}'
