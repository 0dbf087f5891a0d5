"""Reads options from the command line and from environment variables (spec/config.md §1).

Only the type of each value is checked here; `validate` checks whether the values fit together.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from kvserver.config.errors import ConfigError, UsageError
from kvserver.config.flags import (
    ALIASES,
    ENVIRONMENT_PREFIX,
    FLAGS,
    GATE_FLAGS,
    REMOVED,
    Flag,
    environment_name,
    lookup,
    option_names,
)

NON_FLAG_VARIABLES = ("ETCD_CONFIG_FILE", "ETCD_VERSION", "ETCD_UNSUPPORTED_ARCH")
"""The `ETCD_*` environment variables that are not read as flag values."""


@dataclass(slots=True)
class Options:
    """The flag values read so far, by flag name or alias, and pending log lines about them."""

    values: dict[str, Any] = field(default_factory=dict)
    log_lines: list[tuple[str, str, dict[str, Any]]] = field(default_factory=list)
    """Log lines as (level, message, fields). They are kept until the logger has been created."""
    unknown_keys: dict[str, Any] = field(default_factory=dict)
    """The values of a config file's unknown keys, by their dotted paths."""
    wants_help: bool = False

    def log(self, level: str, message: str, **fields: Any) -> None:
        self.log_lines.append((level, message, fields))

    def reject_value(self, name: str, reason: str) -> None:
        """Raise `ConfigError` because the flag `name` has an invalid value in the environment or a
        config file. For an outdated flag name, only log a warning, because etcd 3.7 ignores such
        names."""
        if name in FLAGS:
            raise ConfigError(reason)
        self.log("warn", f"ignored an outdated setting: {reason}")


def read_arguments(arguments: Sequence[str]) -> Options:
    """Parse command-line flags in the forms `--flag=value`, `--flag value` and `-flag value`. If a
    flag is repeated, its last value is used.

    Raises `UsageError` for an unknown flag or an invalid value, and `ConfigError` for an argument
    that isn't a flag."""
    options = Options()
    rest = list(arguments)
    while rest:
        argument = rest.pop(0)
        if argument == "--":
            break
        if len(argument) < 2 or not argument.startswith("-"):
            rest.insert(0, argument)
            break
        name, separator, text = argument.removeprefix("-").removeprefix("-").partition("=")
        if not name or name.startswith("-"):
            raise UsageError(f"bad flag syntax: {argument}")
        if name in ("h", "help"):
            options.wants_help = True
            return options
        flag = lookup(name)
        if flag is None:
            raise UsageError(f"flag provided but not defined: -{name}")
        if not separator:
            text = _take_value(flag, rest)
        options.values[name] = _parse_argument(flag, text)
    if rest:
        raise ConfigError(f'"{rest[0]}" is not a valid flag')
    return options


def _take_value(flag: Flag, rest: list[str]) -> str:
    """Return the value of a flag that was written without `=`. For a boolean flag, that is "true".
    For other flags, remove the next argument from `rest` and return it."""
    if flag.kind.is_switch:
        return "true"
    if not rest:
        raise UsageError(f"flag needs an argument: -{flag.name}")
    return rest.pop(0)


def _parse_argument(flag: Flag, text: str) -> Any:
    try:
        return flag.kind.parse(text)
    except ValueError as error:
        if flag.kind.is_switch:
            text = f'invalid boolean value "{text}" for -{flag.name}: {error}'
        else:
            text = f'invalid value "{text}" for flag -{flag.name}: {error}'
        raise UsageError(text) from None


def add_environment(options: Options, environment: Mapping[str, str]) -> None:
    """Add `ETCD_*` variables to `options`. Raises `ConfigError` if a value is invalid, or if the
    command line has set the same flag."""
    names = {environment_name(name): name for name in option_names()}
    for variable, text in sorted(environment.items()):
        if not variable.startswith(ENVIRONMENT_PREFIX) or not text:
            continue
        name = names.get(variable)
        if variable in NON_FLAG_VARIABLES or name is None:
            options.log("warn", "unrecognized environment variable", environment_variable=variable)
            continue
        if name in options.values:
            raise ConfigError(
                f'conflicting environment variable "{variable}" is shadowed by corresponding '
                "command-line flag (either unset environment variable or disable flag)"
            )
        flag = lookup(name)
        assert flag is not None
        try:
            options.values[name] = flag.kind.parse(text)
        except ValueError as error:
            reason = f'invalid value "{text}" for {variable}: {error}'
            options.reject_value(name, reason)
            continue
        redacted = "***" if "password" in name else text
        options.log(
            "info",
            "recognized and used environment variable",
            variable_name=variable,
            variable_value=redacted,
        )


def redacted_arguments(arguments: Sequence[str]) -> list[str]:
    """Return the command line with `***` instead of the values of password flags."""
    redacted: list[str] = []
    previous = ""
    for text in arguments:
        name, equals, _ = text.partition("=")
        if equals and _is_password_flag(name):
            text = f"{name}=***"
        elif _is_password_flag(previous) and "=" not in previous:
            text = "***"
        redacted.append(text)
        previous = text
    return redacted


def _is_password_flag(argument: str) -> bool:
    return argument.startswith("-") and "password" in argument


def resolve_older_names(options: Options) -> dict[str, Any]:
    """Return the option values by current flag name. Old flag names are translated to their new
    names or to feature gates."""
    values = {name: value for name, value in options.values.items() if name in FLAGS}
    gates = dict(values.get("feature-gates", {}))
    for name, value in options.values.items():
        if name in ALIASES:
            newer = ALIASES[name]
            options.log("warn", f"--{name} is deprecated, use --{newer} instead")
            values.setdefault(newer, value)
        elif name in GATE_FLAGS:
            gate = GATE_FLAGS[name]
            options.log("warn", f"--{name} is deprecated, use --feature-gates={gate}=true instead")
            gates.setdefault(gate, value)
        elif name in REMOVED:
            options.log("warn", "the flag is no longer functional", flag=name)
        elif FLAGS[name].warning:
            options.log("warn", FLAGS[name].warning, flag=name)
    if gates:
        values["feature-gates"] = gates
    return values
