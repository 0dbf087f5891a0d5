"""Builds the etcdctl commands that are equivalent to the console's actions.

Most actions become a plain shell command. Two kinds become an `etcdctl txn`: conditional writes,
and reads of a key with a NUL byte, because a shell argument can't contain NUL. `etcdctl txn` reads
its requests from standard input, with the keys quoted as Go strings."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from textwrap import indent

from console.domain.byte_text import is_plain, show
from console.equivalents.command import (
    NO_TLS,
    Body,
    Call,
    Command,
    Tls,
    range_call,
    watch_call,
)
from kvserver.client.key_ranges import FROM_NUL, KeyRange, prefix_range
from kvserver.client.txn import Compare, Delete, Get, Operation, Put, Txn, unchanged

NEEDS_NO_QUOTES = re.compile(rb"[A-Za-z0-9@%+=:,./_][A-Za-z0-9@%+=:,./_-]*\Z")
# A doubled backslash is matched first, so that what follows it is not taken for an escape.
GO_ESCAPES = re.compile(r'\\\\|\\x0a|\\x09|"')
GO_NAMES = {"\\\\": "\\\\", r"\x0a": r"\n", r"\x09": r"\t", '"': r"\""}
"""The replacements that turn the output of `show` into the content of a Go string literal."""
NO_EQUIVALENT = "# no etcdctl equivalent: a command line cannot contain a NUL byte"

ROUTES = {
    "endpoint hashkv": ("maintenance/hashkv",),
    "endpoint status": ("maintenance/status",),
    "lease list": ("lease/leases",),
    "lease timetolive": ("lease/timetolive", "ID"),
    "member list": ("cluster/member/list",),
    "role get": ("auth/role/get", "role"),
    "role list": ("auth/role/list",),
    "user get": ("auth/user/get", "name"),
    "user list": ("auth/user/list",),
}
"""Maps each reading subcommand to its JSON gateway path and to the request fields that its
positional arguments fill."""
Flag = bool | str | list[str]


class Unquoted(str):
    """An argument that isn't quoted, so that the shell interprets it, such as a variable."""


@dataclass(frozen=True, slots=True)
class Etcdctl:
    """Builds etcdctl commands for the given endpoints and user."""

    endpoints: tuple[str, ...]
    user: str = ""
    tls: Tls = NO_TLS

    def line(self, name: str, *operands: str | bytes | int, **flags: Flag) -> Command:
        """Build the etcdctl subcommand `name`. For a read, the result also has the JSON gateway
        call.

        Integer operands are lease or member IDs, and are written in hexadecimal. For example,
        `line("lease timetolive", 255, keys=True)` ends with `lease timetolive ff --keys`."""
        texts = [f"{operand:x}" if isinstance(operand, int) else operand for operand in operands]
        data = [text.encode() if isinstance(text, str) else text for text in texts]
        if any(b"\0" in word for word in data):
            return Command(NO_EQUIVALENT)
        flags = {flag: value for flag, value in flags.items() if value is not False}
        options = [_flag(flag, value) for flag, value in flags.items()]
        words = [*_end_of_flags(*data), *map(_shell_argument, texts)]
        # Lease and member commands are written with their flags last. That is impossible after
        # `--`, because etcdctl would read the flags as operands.
        has_flags_last = name.startswith(("lease", "member")) and not _end_of_flags(*data)
        words = [*words, *options] if has_flags_last else [*options, *words]
        if name not in ROUTES:
            return self._command([name, *words])
        path, *fields = ROUTES[name]
        request: Body = dict(zip(fields, map(str, operands), strict=False))
        if "keys" in flags:
            request["keys"] = True
        return self._command([name, *words], Call(f"/v3/{path}", request))

    def _command_prefix(self) -> str:
        """Return `etcdctl` with the flags for the endpoints, the certificates and the user."""
        start = ["etcdctl", f"--endpoints={shell_word(','.join(self.endpoints).encode())}"]
        directory = "/etc/keydeck/root/" if self.tls.uses_root_files else ""
        start += [f"{flag}={directory}{name}" for flag, name in self.tls.files.items()]
        if self.user:
            start.append(f"--user={shell_word(self.user.encode())}")
        if ":" in self.user:  # without --password, etcdctl splits the name at the colon
            start.append('--password="${OWN_PASSWORD:?}"')
        return " ".join(start)

    def _command(self, words: Sequence[str], *calls: Call) -> Command:
        endpoint = next(iter(self.endpoints), "")
        if "://" not in endpoint:
            endpoint = f"http://{endpoint}"
        text = " ".join([self._command_prefix(), *words])
        return Command(text, calls, endpoint, self.user, self.tls)

    def at(self, endpoint: str) -> Etcdctl:
        """Return a builder for commands to this endpoint only."""
        return replace(self, endpoints=(endpoint,))

    def get(self, key: bytes, revision: int = 0, *, consistency: str = "") -> Command:
        """Build a get command. `consistency` is "l", "s", or empty for etcdctl's default."""
        call = range_call(key, revision=revision, is_serializable=consistency == "s")
        return self._get(key, _read_flags(revision, consistency), call)

    def list(
        self, prefix: bytes, limit: int, revision: int = 0, *, consistency: str = ""
    ) -> Command:
        flags = [f"--limit={limit}"] if limit else []
        flags += _read_flags(revision, consistency)
        keys = prefix_range(prefix)
        call = range_call(
            keys.start, keys.end, limit=limit, revision=revision, is_serializable=consistency == "s"
        )
        return self._get(prefix, ["--prefix", *flags], call)

    def _get(self, key: bytes, flags: Sequence[str], call: Call) -> Command:
        if b"\0" not in key:
            return self._command(["get", *flags, *_end_of_flags(key), shell_word(key)], call)
        line = " ".join(["get", *flags, go_string(key)])
        return self._command([f"txn <<'END'\n\n{line}\n\n\nEND"], call)

    def watch(self, keys: KeyRange, revision: int = 0) -> Command:
        """Build a watch command. Return the comment NO_EQUIVALENT if the command would need a NUL
        byte. For example, a range with a start but no end has NUL as its `range_end`."""
        call = watch_call(keys, revision)
        rev = [f"--rev={revision}"] if revision else []
        if keys.is_everything:  # etcdctl treats "" as the lowest key
            return self._command(["watch", *rev, "--prev-kv", "--prefix", "''"], call)
        flags = [*rev, "--prev-kv"]
        bounds = [keys.start, keys.range_end] if keys.range_end else [keys.start]
        if any(b"\0" in bound for bound in bounds):
            return Command(NO_EQUIVALENT)
        return self._command(
            ["watch", *flags, *_end_of_flags(*bounds), *map(shell_word, bounds)], call
        )

    def conditional_write(self, write: Put | Delete, base: int) -> str:
        """Describe a write that requires its key to still have the mod_revision `base`."""
        return self.txn(Txn((unchanged(write.key, base),), (write,)))

    def txn(self, txn: Txn) -> str:
        """Describe a transaction for the audit log, as a comment that can't be run.

        Each value is replaced by its size, because readers of the audit log may not have access to
        the cluster, and because the log must not preserve values that are deleted later."""
        supported = [guard for guard in txn.guards if not guard.end]
        lines = [
            f"{self._command_prefix()} txn <<'END'",
            *map(_compare_line, supported),
            "",
            *map(_operation_line, txn.then),
            "",
            *map(_operation_line, txn.otherwise),
            "",
            "END",
        ]
        text = indent("\n".join(lines), "# ")
        return text if len(supported) == len(txn.guards) else f"{OMITTED_COMPARES}\n{text}"


OMITTED_COMPARES = (
    "# etcdctl cannot compare ranges or leases, so this checks less than the console does"
)


def _read_flags(revision: int, consistency: str) -> list[str]:
    flags = [f"--consistency={consistency}"] if consistency else []
    return [*flags, f"--rev={revision}"] if revision else flags


def _size_placeholder(data: bytes) -> str:
    return f'"... {len(data)} bytes ..."'


def _compare_line(guard: Compare) -> str:
    if isinstance(guard.given, bytes):
        given = _size_placeholder(guard.given)
    else:
        given = go_string(str(guard.given).encode())
    return f"{guard.target}({go_string(guard.key)}) {guard.sign} {given}"


def _operation_line(operation: Operation) -> str:
    if isinstance(operation, Put):
        flags = ["--ignore-lease"] if operation.keeps_lease else []
        if operation.lease:
            flags.append(f"--lease={operation.lease:x}")
        flags += _end_of_flags(operation.key)
        operands = go_string(operation.key), _size_placeholder(operation.value)
        return " ".join(["put", *flags, *operands])
    flags = ["--keys-only"] if isinstance(operation, Get) and operation.keys_only else []
    bounds = [operation.key]
    if operation.end == FROM_NUL:
        flags.append("--from-key")
    elif operation.end:
        bounds.append(operation.end)
    verb = "get" if isinstance(operation, Get) else "del"
    return " ".join([verb, *flags, *_end_of_flags(*bounds), *map(go_string, bounds)])


def _flag(name: str, value: Flag) -> str:
    if isinstance(value, bool):
        return f"--{name.replace('_', '-')}"
    text = _shell_argument(",".join(value) if isinstance(value, list) else value)
    return f"-{name} {text}" if len(name) == 1 else f"--{name.replace('_', '-')}={text}"


def _shell_argument(text: str | bytes) -> str:
    if isinstance(text, Unquoted):
        return text
    return shell_word(text.encode() if isinstance(text, str) else text)


def shell_word(data: bytes) -> str:
    """Quote bytes as one bash argument. They must not contain NUL."""
    if NEEDS_NO_QUOTES.match(data):
        return data.decode()
    if is_plain(data) or data in (b"", b" "):
        return "'" + data.decode().replace("'", "'\\''") + "'"
    return "$'" + show(data).replace("'", "\\'") + "'"


def go_string(data: bytes) -> str:
    """Quote bytes as a Go string literal."""
    return '"' + GO_ESCAPES.sub(lambda match: GO_NAMES[match[0]], show(data)) + '"'


def _end_of_flags(*operands: bytes) -> tuple[str, ...]:
    """Return the separator `--` if an operand begins with a dash."""
    return ("--",) if any(data.startswith(b"-") for data in operands) else ()
