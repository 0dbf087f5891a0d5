"""Base classes that make kvctl and kvutl parse arguments as etcdctl does (spec/tools.md §1).

The classes extend Click, with these differences:

- options may come before or after the command's name
- every command accepts the program's *global options*, such as `--endpoints`
- `-w=json` means `-w json`, and integers may be written as in Go: `0x10`, `1_000`
- a *switch* (boolean option) takes an optional value: `--prefix`, `--prefix=true`, `--prefix=false`
- a command may be abbreviated to a unique prefix: `mem li` means `member list`
- a surplus argument is an error, also where etcdctl ignores it
- errors have the text and the exit code of etcd's tools
"""

from __future__ import annotations

import csv
import os
import re
import signal
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile
from typing import Any, NoReturn, TypeVar

import click
from click.core import ParameterSource
from click.shell_completion import CompletionItem, get_completion_class
from google.protobuf.message import DecodeError

from kvserver.errors import KeydeckError
from kvserver.platform.durations import parse_duration
from kvserver.tools.cli.terminal import (
    escape_terminal_output,
    exit_on_closed_output,
    make_input_blocking,
)
from kvserver.version import KEYDECK_VERSION, SERVER_VERSION

T = TypeVar("T", bound=Callable[..., Any] | click.Command)

EXIT_FAILED = 1
EXIT_BAD_CONNECTION = 2
EXIT_BAD_INPUT = 3
EXIT_BAD_FORMAT = 4
EXIT_INTERRUPTED = 5
EXIT_BAD_ARGUMENTS = 128

SHELLS = ("bash", "zsh", "fish")
TRUE = ("1", "t", "T", "true", "TRUE", "True")
FALSE = ("0", "f", "F", "false", "FALSE", "False")
ADDRESS = re.compile(
    r"""(?:https?|unixs?)://[^@\s]+ | localhost | \d+(?:\.\d+){3}
      | (?!\d+:) [][\w.,:-]* :\d+   # one or more of host:port, but not a time such as 12:30""",
    re.VERBOSE | re.IGNORECASE,
)


class CommandFailed(Exception):
    """An error that ends the command with a message and an exit code. If a member returned the
    error, `endpoint` is that member's address."""

    def __init__(self, message: str, code: int = EXIT_FAILED, endpoint: str = "") -> None:
        super().__init__(message)
        self.endpoint = endpoint
        self.code = code


def bad_arguments(message: str) -> NoReturn:
    """Raise `CommandFailed` with the exit code for invalid arguments."""
    raise CommandFailed(message, EXIT_BAD_ARGUMENTS)


def refuse_surplus(ctx: click.Context, surplus: Sequence[str], message: str = "") -> None:
    """Raise `CommandFailed` if there are `surplus` arguments, which the command wouldn't use.

    The error repeats only those that are addresses, because another one may be a password."""
    if not surplus or ctx.resilient_parsing:
        return
    message = message or "too many arguments"
    options = _options_by_name(ctx.command, ctx)
    option = next((name for name in ("--peer-urls", "--endpoints") if name in options), "")
    addresses = [word for word in surplus if ADDRESS.fullmatch(word)]
    if option and addresses:
        source = ctx.get_parameter_source("endpoints")
        if option == "--endpoints" and source is ParameterSource.COMMANDLINE:
            addresses = [*filter(ADDRESS.fullmatch, ctx.obj.endpoints), *addresses]
        message += f", did you mean {option}={','.join(addresses)}"
    bad_arguments(f"{message}\n{_usage_hint(ctx)}")


def _usage_hint(ctx: click.Context) -> str:
    declared = [part for param in ctx.command.params for part in param.get_usage_pieces(ctx)]
    if not declared:
        return f"Hint: `{ctx.command_path}` takes only options; --help lists them."
    usage = " ".join([ctx.command_path, *declared])
    return f"Hint: Use `{usage}`, with quotes around an argument that contains spaces."


def os_reason(error: OSError) -> str:
    """Return the reason for an OS error as Go prints it: `no such file or directory`."""
    return (error.strerror or str(error)).lower()


class Text(click.types.UnprocessedParamType):
    """The type of a parameter that accepts any text. Shell completion suggests file names for
    it."""

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        return [CompletionItem(incomplete, type="file")]


class ParsedType(click.ParamType[object]):
    """A parameter type defined by a `parse` function, which raises ValueError for bad input."""

    def __init__(self, name: str, parse: Callable[[str], object]) -> None:
        self.name = name
        self._parse = parse

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> object:
        if not isinstance(value, str):
            return value  # a default value, which needs no parsing
        try:
            return self._parse(value)
        except ValueError as error:
            name = max(param.opts, key=len) if param else ""
            raise click.UsageError(
                f'invalid argument "{value}" for "{name}" flag: {error}', ctx
            ) from None


def _parse_integer(text: str) -> int:
    try:
        if not text.isascii() or text != text.strip():
            raise ValueError
        is_octal = re.match(r"[+-]?0[\d_]", text)
        number = int(text, 8 if is_octal else 0)
    except ValueError:
        raise ValueError(f'strconv.ParseInt: parsing "{text}": invalid syntax') from None
    if not -(2**63) <= number < 2**63:
        raise ValueError(f'strconv.ParseInt: parsing "{text}": value out of range')
    return number


def _parse_unsigned(text: str) -> int:
    number = _parse_integer(text)
    if number < 0:
        raise ValueError("the number can't be negative")
    return number


def _parse_switch(text: str) -> bool:
    if text not in TRUE + FALSE:
        raise ValueError(f'strconv.ParseBool: parsing "{text}": invalid syntax')
    return text in TRUE


TEXT = Text()
INTEGER = ParsedType("int", _parse_integer)
UNSIGNED = ParsedType("int", _parse_unsigned)
DURATION = ParsedType("duration", parse_duration)


class Switch(click.Option):
    """A boolean command-line option: `--name`, `--name=true` or `--name=false`."""

    def __init__(self, names: Sequence[str], **settings: Any) -> None:
        settings.setdefault("default", False)
        super().__init__(names, type=ParsedType("", _parse_switch), metavar=" ", **settings)

    @classmethod
    def option(cls, *names: str, **settings: Any) -> Callable[[T], T]:
        """Return a `click.option` decorator that declares a switch."""
        return click.option(*names, cls=cls, **settings)

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        record = super().get_help_record(ctx)
        if record is None:
            return None
        names, help_text = record
        return names.rstrip(), help_text


class Settings:
    """The values of the global options, as attributes."""

    def __init__(self) -> None:
        self.given: set[str] = set()
        """The names of the options that were set, on the command line or in the environment."""

    def store(self, name: str, value: object, source: ParameterSource | None) -> None:
        """Store the value of a global option. The command line overrides the environment."""
        if source in (ParameterSource.COMMANDLINE, ParameterSource.ENVIRONMENT):
            self.given.add(name)
        if source is ParameterSource.COMMANDLINE or name not in vars(self):
            setattr(self, name, value)


class GlobalOption(click.Option):
    """An option that every command accepts. Its value is stored in `Settings`."""

    def __init__(self, names: Sequence[str], **settings: Any) -> None:
        if isinstance(settings.get("default"), str):
            settings.setdefault("type", TEXT)
        super().__init__(names, expose_value=False, callback=_store_global, **settings)


class GlobalSwitch(GlobalOption, Switch):
    """A boolean option that every command accepts."""


class GlobalStrings(GlobalOption):
    """A repeatable global option whose value is a comma-separated list (CSV). Empty items are
    dropped."""

    def __init__(self, names: Sequence[str], **settings: Any) -> None:
        super().__init__(names, multiple=True, metavar="STRINGS", **settings)

    def value_from_envvar(self, ctx: click.Context) -> Any:
        text = self.resolve_envvar_value(ctx)
        return [text] if text else None

    def type_cast_value(self, ctx: click.Context, value: Any) -> tuple[str, ...]:
        items: list[str] = []
        lines = (line for text in value or () for line in text.splitlines())
        for row in csv.reader(lines):
            items += [item.strip() for item in row if item.strip()]
        return tuple(items)


def _store_global(ctx: click.Context, option: click.Parameter, value: object) -> None:
    assert option.name is not None and isinstance(ctx.obj, Settings)
    ctx.obj.store(option.name, value, ctx.get_parameter_source(option.name))


class WithGlobalOptions(click.Command):
    """A command that accepts the program's global options in addition to its own."""

    global_options: Sequence[GlobalOption] = ()

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        inherited = getattr(ctx.find_root().command, "global_options", ())
        return [*super().get_params(ctx), *(self.global_options or inherited)]

    def get_short_help_str(self, limit: int = 45) -> str:
        """Return the whole first sentence of the help. Click would cut it off at `limit`."""
        return super().get_short_help_str(sys.maxsize)


class Command(WithGlobalOptions):
    """A command that declares its positional arguments. Its callback gets them as one tuple.

    `arguments` is the text for the usage line, such as `<key> [<value>]`, and also sets how many
    are accepted: each word is one argument, brackets make it optional, and `...` repeats it. A
    program after `[--` is passed to the callback as `program`.

    Where etcdctl has its own error, `count_error` is the text for too few or too many arguments,
    and `missing_error` the text only for too few."""

    allow_extra_args = True  # `parse_args` refuses them

    def __init__(
        self,
        name: str,
        *,
        arguments: str = "",
        count_error: str = "",
        missing_error: str = "",
        **settings: Any,
    ) -> None:
        super().__init__(name, **settings)
        if arguments:
            self.params.insert(
                0,
                click.Argument(["arguments"], nargs=-1, metavar=arguments),
            )
        for parameter in self.params:
            if parameter.type is click.STRING:
                parameter.type = TEXT
        declared, dashes, _ = arguments.partition("[--")
        self.has_program = bool(dashes)
        self.required = list(takewhile(lambda word: word[0] != "[", declared.split()))
        self.count_max = sys.maxsize if "..." in declared else len(declared.split())
        self.count_error = count_error
        self.missing_error = missing_error or count_error

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        words, after_dashes = _normalize(_options_by_name(self, ctx), args)
        if self.has_program:
            ctx.params["program"] = tuple(after_dashes)
        elif after_dashes:
            words += ["--", *after_dashes]
        rest = super().parse_args(ctx, words)
        _refuse_ignored_format(ctx)
        given = ctx.params.get("arguments") or rest
        refuse_surplus(ctx, given[self.count_max :], self.count_error)
        if (missing := self.required[len(given) :]) and not ctx.resilient_parsing:
            bad_arguments(self.missing_error or f"missing {' '.join(missing)}\n{_usage_hint(ctx)}")
        return []


def _refuse_ignored_format(ctx: click.Context) -> None:
    """Raise `CommandFailed` if `--write-out` asks one of the `Group.text_only` commands for another
    format. The environment's format is meant for all commands, so it isn't refused."""
    if (
        ctx.resilient_parsing
        or ctx.get_parameter_source("write_out") != ParameterSource.COMMANDLINE
    ):
        return
    names = ctx.command_path.split()[1:]
    text_only: frozenset[str] = getattr(ctx.find_root().command, "text_only", frozenset())
    if ctx.obj.write_out != "simple" and text_only & {" ".join(names[:1]), " ".join(names)}:
        raise CommandFailed(f"{ctx.obj.write_out} not supported as output format", EXIT_BAD_FORMAT)


class Group(WithGlobalOptions, click.Group):
    """A group of subcommands whose names may be abbreviated. Options that come before the
    subcommand's name are passed on to the subcommand."""

    command_class: type[Command] = Command
    group_class = type
    additions: frozenset[str] = frozenset()
    """The commands that etcdctl or etcdutl doesn't have. If an abbreviation matches both one of
    these and one of etcd's commands, etcd's command is chosen."""
    text_only: frozenset[str] = frozenset()
    """The added commands and groups that have no other output format, such as "backup run"."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        options = _options_by_name(self, ctx)
        position = _end_of_options(options, args)
        if position < len(args) and args[position] != "--":
            command_first = [args[position], *args[:position], *args[position + 1 :]]
            return super().parse_args(ctx, command_first)
        words, after_dashes = _normalize(options, args)
        return super().parse_args(ctx, words + after_dashes)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        exact = super().get_command(ctx, cmd_name)
        if exact is not None:
            return exact
        matches = [name for name in self.list_commands(ctx) if name.startswith(cmd_name)]
        matches = [name for name in matches if name not in self.additions] or matches
        return super().get_command(ctx, matches[0]) if len(matches) == 1 else None

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        command = self.get_command(ctx, args[0])
        if command is not None:
            return command.name, command, args[1:]
        if ctx.resilient_parsing:
            return None, None, args[1:]
        import difflib  # slow to import, and rarely needed

        names = self.list_commands(ctx)
        similar = [name for name in names if name.startswith(args[0])]
        similar = similar or difflib.get_close_matches(args[0], names)
        message = f'unknown command "{args[0]}" for "{ctx.command_path}"'
        if similar:
            hint = "".join(f"\n\t{name}" for name in similar)
            message += f"\n\nDid you mean this?{hint}\n"
        raise click.UsageError(message, ctx)


@click.command("version", cls=Command, help="Print the version.")
@click.pass_context
def version_command(ctx: click.Context, /) -> None:
    print(f"{ctx.find_root().info_name} version: {KEYDECK_VERSION}")
    print(f"API version: {'.'.join(SERVER_VERSION.split('.')[:2])}")


def completion_command(group: click.Group) -> Command:
    """Return the `completion` command, which prints a shell completion script for `group`."""

    def print_script(arguments: tuple[str, ...]) -> None:
        shell = get_completion_class(arguments[0]) if arguments[0] in SHELLS else None
        if shell is None:
            raise click.UsageError(
                f'invalid argument "{arguments[0]}" for "{group.name} completion"'
            )
        variable = f"_{group.name}_COMPLETE".upper()
        print(shell(group, {}, group.name or "", variable).source())

    return Command(
        "completion",
        arguments="|".join(SHELLS),
        callback=print_script,
        help="Print a shell completion script. To load it, run: "
        f"source <({group.name} completion bash)",
    )


@click.command("help", cls=Command, arguments="[<command>...]", help="Print help for a command.")
def help_command(arguments: tuple[str, ...]) -> None:
    context = click.get_current_context().find_root()
    for name in arguments:
        if not isinstance(context.command, Group):
            raise click.UsageError(f'unknown command "{name}" for "{context.command_path}"')
        _, command, _ = context.command.resolve_command(context, [name])
        assert command is not None
        context = click.Context(command, parent=context, info_name=command.name)
    print(context.get_help())


def _options_by_name(command: click.Command, ctx: click.Context) -> dict[str, click.Option]:
    """Return the command's options, indexed by each of their names."""
    options = (param for param in command.get_params(ctx) if isinstance(param, click.Option))
    return {name: option for option in options for name in option.opts}


def _end_of_options(options: Mapping[str, click.Option], args: Sequence[str]) -> int:
    """Return the position after the options (and their values) at the start of `args`."""
    position = 0
    while position < len(args) and args[position].startswith("-") and args[position] != "--":
        word = args[position]
        is_name_only = "=" not in word and (word.startswith("--") or len(word) == 2)
        position += 1
        if is_name_only and _takes_value(options.get(word)):
            position += 1
    return position


def _takes_value(option: click.Option | None) -> bool:
    """Whether the option takes the next argument as its value. True for unknown options."""
    return option is None or not (isinstance(option, Switch) or option.is_flag)


def _normalize(
    options: Mapping[str, click.Option], args: Sequence[str]
) -> tuple[list[str], list[str]]:
    """Return the arguments before `--` and the arguments after it.

    Options in the first list are rewritten for Click: `-w=json` becomes `-w json`, and `--prefix`
    becomes `--prefix true`."""
    normalized: list[str] = []
    words = deque(args)
    while words:
        word = words.popleft()
        if word == "--":
            break
        name, equals, value = word.partition("=")
        if name not in options and word[:2] in options:  # -wjson, or -ab for -a -b
            name = word[:2]
            equals = "="
            value = word[2:]
            if isinstance(options[name], Switch):
                words.appendleft(f"-{value}")
                equals = ""
        option = options.get(name)
        if option is None or option.is_flag:
            normalized.append(word)
        elif equals or isinstance(option, Switch):
            normalized += [name, value if equals else "true"]
        else:
            normalized += [name, words.popleft()] if words else [name]
    return normalized, list(words)


def run(
    command: click.Command,
    name: str,
    arguments: Sequence[str],
    settings: Settings,
    advise: Callable[[str], list[str]],
) -> int:
    """Run a command and return its exit code. If the command fails, print the error, followed by
    the hints that `advise` returns for the error message."""
    endpoint = ""
    try:
        code = command.main(
            list(arguments),
            prog_name=name,
            standalone_mode=False,
            obj=settings,
            help_option_names=["-h", "--help"],
        )
        sys.stdout.flush()
        return code if isinstance(code, int) else 0
    except CommandFailed as failure:
        message = str(failure)
        status = failure.code
        endpoint = failure.endpoint
    except (KeydeckError, ValueError, DecodeError) as error:
        message = str(error)
        status = EXIT_FAILED
    except OSError as error:
        reason = os_reason(error)
        status = EXIT_FAILED
        message = f"open {error.filename}: {reason}" if error.filename else reason
    except MemoryError:
        message = "out of memory"
        status = EXIT_FAILED
    except click.exceptions.NoArgsIsHelpError as error:
        print(error.format_message())
        return 0
    except click.UsageError as error:
        path = error.ctx.command_path if error.ctx else name
        message = _usage_message(error)
        status = EXIT_FAILED
        message += f"\nRun '{path} --help' for usage."
    except click.ClickException as error:
        message = error.format_message()
        status = EXIT_FAILED
    except click.Abort:
        return EXIT_FAILED
    sys.stdout.flush()
    print(f"Error: {message}", file=sys.stderr)
    if endpoint not in message:
        print(f"Endpoint: {endpoint}", file=sys.stderr)
    for line in advise(message):
        print(line, file=sys.stderr)
    return status


def prepare_process() -> None:
    """Set up the signals and standard streams of a command-line tool.

    Afterwards, Ctrl-C or a closed pipe ends the process without a traceback, and control characters
    are escaped on a terminal. If the locale's encoding isn't UTF-8, the process restarts in
    Python's UTF-8 mode, so that the bytes of names, passwords and values aren't changed."""
    if sys.getfilesystemencoding() != "utf-8" and sys.orig_argv[1] != "-Xutf8":
        os.execv(sys.executable, [sys.executable, "-Xutf8", *sys.orig_argv[1:]])
    escape_terminal_output()
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    exit_on_closed_output()
    make_input_blocking()


def _usage_message(error: click.UsageError) -> str:
    if isinstance(error, click.NoSuchOption):
        name = error.option_name
        if name.startswith("--"):
            return f"unknown flag: {name}"
        return f"unknown shorthand flag: '{name[1:2]}' in {name}"
    if isinstance(error, click.BadOptionUsage):
        return f"flag needs an argument: {error.option_name}"
    return error.format_message()
