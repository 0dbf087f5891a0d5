"""The steps of a command that applies a file to a cluster: opening the file, the drift check, the
confirmation, and the command that finishes the job after a stop."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, fields
from functools import wraps
from typing import IO, Any

import click
from click.core import ParameterSource

from kvserver.admin.imports.key_syntax import KeyFileError
from kvserver.tools.cli.arguments import (
    DURATION,
    EXIT_BAD_INPUT,
    UNSIGNED,
    CommandFailed,
    Switch,
    bad_arguments,
    os_reason,
)
from kvserver.tools.kvctl.drift import Drift

STANDARD_INPUT = "-"
Callback = Callable[..., None]


@dataclass(frozen=True, slots=True)
class ApplyOptions:
    """The values of the options that `apply_options` declares."""

    expect_deletions: int | None
    dry_run: bool
    exit_code: bool
    yes: bool

    def check(self, *, reads_standard_input: bool) -> None:
        """Raise `CommandFailed` if the options contradict each other."""
        if reads_standard_input and not self.yes and not self.dry_run:
            bad_arguments("import from standard input needs --yes or --dry-run")
        if self.exit_code and not self.dry_run:
            bad_arguments("--exit-code needs --dry-run")

    def check_drift(self, *names: str, differs: bool) -> None:
        """With --exit-code, raise `Drift` if the cluster differs from the named files."""
        if self.exit_code and differs:
            raise Drift(f"the cluster differs from {', '.join(map(source_name, names))}")

    def is_confirmed(self, question: str, *, deletes: bool) -> bool:
        """Whether the changes may be written. Asks, unless --dry-run or --yes has decided. If the
        import deletes something, the answer must be an explicit yes."""
        if self.dry_run or self.yes:
            return not self.dry_run
        try:
            return click.confirm(question, default=not deletes)
        except click.Abort:
            raise CommandFailed(
                "nothing was changed. To import without asking, add --yes"
            ) from None


def apply_options(deletions_help: str) -> Callable[[Callback], Callback]:
    """Return a decorator that declares the fields of `ApplyOptions` as options, and passes them to
    the command as `apply`. Put it below all other decorators."""
    options = (
        click.option("--expect-deletions", type=UNSIGNED, metavar="N", help=deletions_help),
        Switch.option("--dry-run", help="only print the preview"),
        Switch.option(
            "--exit-code",
            help="with --dry-run, exit with status 1 if anything would change, and with a higher "
            "status after an error",
        ),
        Switch.option("--yes", "-y", help="don't ask for confirmation"),
    )

    def decorate(callback: Callback) -> Callback:
        @wraps(callback)
        def command(*arguments: Any, **values: Any) -> None:
            apply = ApplyOptions(*(values.pop(field.name) for field in fields(ApplyOptions)))
            callback(*arguments, apply=apply, **values)

        decorated: Callback = command
        for option in reversed(options):
            decorated = option(decorated)
        return decorated

    return decorate


def source_name(name: str) -> str:
    return "standard input" if name == STANDARD_INPUT else name


@contextmanager
def input_errors(name: str = "") -> Iterator[None]:
    """Convert `KeyFileError` and `OSError` to `CommandFailed`. `name` is the file they concern."""
    try:
        yield
    except KeyFileError as error:
        source = f"{source_name(name)}: " if name else ""
        raise CommandFailed(f"{source}{error}", EXIT_BAD_INPUT) from None
    except OSError as error:
        raise CommandFailed(f"{error.filename or source_name(name)}: {os_reason(error)}") from None


@contextmanager
def opened(name: str) -> Iterator[IO[bytes]]:
    """Open a file or standard input, and convert the block's errors as `input_errors` does."""
    with (
        input_errors(name),
        nullcontext(sys.stdin.buffer) if name == STANDARD_INPUT else open(name, "rb") as file,
    ):
        yield file


def repeated_command(**replaced: Any) -> str:
    """Return the running command for a shell, without its credentials. `replaced` has new values
    for parameters, such as `expect_deletions=3`; None omits a parameter."""
    context = click.get_current_context()
    given: dict[str, Any] = {
        param.name: context.params.get(param.name, getattr(context.obj, param.name, None))
        for param in context.command.get_params(context)
        if param.name and context.get_parameter_source(param.name) is ParameterSource.COMMANDLINE
    }
    if "user" in given and "password" not in given:
        given["user"] = str(given["user"]).partition(":")[0]  # kvctl asks for the password
    for name in given.keys() & {"password", "auth_jwt_token"}:
        given[name] = name.upper()
    values = given | replaced
    words = context.command_path.split()
    for param in context.command.get_params(context):
        if isinstance(param, click.Option):
            words += _option_words(param, values.get(param.name or ""))
    arguments = values.get("arguments") or ()
    if any(word.startswith("-") and word != STANDARD_INPUT for word in arguments):
        words.append("--")
    return shlex.join([*words, *arguments])


def _option_words(option: click.Option, value: object) -> list[str]:
    name = max(option.opts, key=len)
    if value is None:
        return []
    if isinstance(value, tuple):
        return [word for item in value for word in (name, str(item))]
    if isinstance(value, bool):
        return [name if value else f"{name}=false"]
    return [name, f"{value:g}s" if option.type is DURATION else str(value)]
