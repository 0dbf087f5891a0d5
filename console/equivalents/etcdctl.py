"""Builds the etcdctl commands that are equivalent to the console's actions.

A conditional write becomes an `etcdctl txn`, whose requests are Go string literals on standard
input. So does a read of a key with a NUL byte, which can't be a shell argument. Everything else
becomes a plain shell command."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from textwrap import indent

from console.domain.byte_text import is_plain, show
from console.equivalents.command import (
    Body,
    Call,
    Command,
    range_call,
    watch_call,
)
from kvserver.client.key_ranges import FROM_NUL, KeyRange, prefix_range
from kvserver.client.txn import Compare, Delete, Get, Operation, Put, Txn, unchanged

BARE = re.compile(rb"[A-Za-z0-9@%+=:,./_][A-Za-z0-9@%+=:,./_-]*\Z")
# A doubled backslash is matched first, so that what follows it is not taken for an escape.
GO_ESCAPES = re.compile(r'\\\\|\\x0a|\\x09|"')
GO_NAMES = {"\\\\": "\\\\", r"\x0a": r"\n", r"\x09": r"\t", '"': r"\""}
NO_SHELL_WORD = "# no etcdctl equivalent: a command line cannot contain a NUL byte"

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
    """Text that the shell interprets, such as a variable or a comment."""


@dataclass(frozen=True, slots=True)
class Etcdctl:
    """Builds etcdctl commands for the given endpoints and user."""

    endpoints: tuple[str, ...]
    user: str = ""

    def line(self, name: str, *operands: str | bytes | int, **flags: Flag) -> Command:
        """Build the etcdctl subcommand `name` and, for a read, the JSON gateway call. Integer
        arguments are lease or member IDs."""
        texts = [f"{operand:x}" if isinstance(operand, int) else operand for operand in operands]
        data = [text.encode() if isinstance(text, str) else text for text in texts]
        if any(b"\0" in word for word in data):
            return Command(NO_SHELL_WORD)
        flags = {flag: value for flag, value in flags.items() if value is not False}
        options = [_flag(flag, value) for flag, value in flags.items()]
        words = [*_dashes(*data), *map(_word, texts)]
        has_flags_last = name.startswith(("lease", "member")) and not _dashes(*data)
        words = [*words, *options] if has_flags_last else [*options, *words]
        if name not in ROUTES:
            return self._words([name, *words])
        path, *fields = ROUTES[name]
        request: Body = dict(zip(fields, map(str, operands), strict=False))
        if "keys" in flags:
            request["keys"] = True
        return self._words([name, *words], Call(f"/v3/{path}", request))

    def _start(self) -> str:
        start = ["etcdctl", f"--endpoints={shell_word(','.join(self.endpoints).encode())}"]
        if self.user:
            start.append(f"--user={shell_word(self.user.encode())}")
        return " ".join(start)

    def _words(self, words: Sequence[str], *calls: Call) -> Command:
        endpoint = next(iter(self.endpoints), "")
        if "://" not in endpoint:
            endpoint = f"http://{endpoint}"
        return Command(" ".join([self._start(), *words]), calls, endpoint, self.user)

    def at(self, endpoint: str) -> Etcdctl:
        """Return a builder for commands to this endpoint only."""
        return Etcdctl((endpoint,), self.user)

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
            return self._words(["get", *flags, *_dashes(key), shell_word(key)], call)
        line = " ".join(["get", *flags, go_string(key)])
        return self._words([f"txn <<'END'\n\n{line}\n\n\nEND"], call)

    def watch(self, keys: KeyRange, revision: int = 0) -> Command:
        """Build a watch command. A range without an end has NUL as its bound."""
        call = watch_call(keys, revision)
        rev = [f"--rev={revision}"] if revision else []
        if keys.is_everything:  # etcdctl treats "" as the lowest key
            return self._words(["watch", *rev, "--prev-kv", "--prefix", "''"], call)
        flags = [*rev, "--prev-kv"]
        bounds = [keys.start, keys.range_end] if keys.range_end else [keys.start]
        if any(b"\0" in bound for bound in bounds):
            return Command(NO_SHELL_WORD)
        return self._words(["watch", *flags, *_dashes(*bounds), *map(shell_word, bounds)], call)

    def guarded(self, write: Put | Delete, base: int) -> str:
        """Describe a write that requires its key to still have the mod_revision `base`."""
        return self.txn(Txn((unchanged(write.key, base),), (write,)))

    def txn(self, txn: Txn) -> str:
        """Describe a transaction for the audit log, as a comment that can't be run.

        It has sizes instead of values, because readers of the audit log may not have access to the
        cluster, and a deleted value should be gone."""
        supported = [guard for guard in txn.guards if _is_supported(guard)]
        lines = [
            f"{self._start()} txn <<'END'",
            *map(_compare, supported),
            "",
            *map(_operation, txn.then),
            "",
            *map(_operation, txn.otherwise),
            "",
            "END",
        ]
        text = indent("\n".join(lines), "# ")
        return text if len(supported) == len(txn.guards) else f"{OMITTED_COMPARES}\n{text}"


OMITTED_COMPARES = (
    "# etcdctl cannot compare ranges or leases, so this checks less than the console does"
)


def _is_supported(guard: Compare) -> bool:
    return not guard.end and guard.target != "lease"


def _read_flags(revision: int, consistency: str) -> list[str]:
    flags = [f"--consistency={consistency}"] if consistency else []
    return [*flags, f"--rev={revision}"] if revision else flags


def _size(data: bytes) -> str:
    return f'"... {len(data)} bytes ..."'


def _compare(guard: Compare) -> str:
    if isinstance(guard.given, bytes):
        given = _size(guard.given)
    else:
        given = go_string(str(guard.given).encode())
    return f"{guard.target}({go_string(guard.key)}) {guard.sign} {given}"


def _operation(operation: Operation) -> str:
    if isinstance(operation, Put):
        flags = ["--ignore-lease"] if operation.keeps_lease else []
        if operation.lease:
            flags.append(f"--lease={operation.lease:x}")
        flags += _dashes(operation.key)
        operands = go_string(operation.key), _size(operation.value)
        return " ".join(["put", *flags, *operands])
    flags = []
    if isinstance(operation, Get):
        if operation.limit:
            flags.append(f"--limit={operation.limit}")
        if operation.keys_only:
            flags.append("--keys-only")
    bounds = [operation.key]
    if operation.end == FROM_NUL:
        flags.append("--from-key")
    elif operation.end:
        bounds.append(operation.end)
    verb = "get" if isinstance(operation, Get) else "del"
    return " ".join([verb, *flags, *_dashes(*bounds), *map(go_string, bounds)])


def _flag(name: str, value: Flag) -> str:
    if isinstance(value, bool):
        return f"--{name.replace('_', '-')}"
    text = _word(",".join(value) if isinstance(value, list) else value)
    return f"-{name} {text}" if len(name) == 1 else f"--{name.replace('_', '-')}={text}"


def _word(text: str | bytes) -> str:
    if isinstance(text, Unquoted):
        return text
    return shell_word(text.encode() if isinstance(text, str) else text)


def shell_word(data: bytes) -> str:
    """Quote bytes as one bash argument. They must not contain NUL."""
    if BARE.match(data):
        return data.decode()
    if is_plain(data) or data in (b"", b" "):
        return "'" + data.decode().replace("'", "'\\''") + "'"
    return "$'" + show(data).replace("'", "\\'") + "'"


def go_string(data: bytes) -> str:
    """Quote bytes as a Go string literal."""
    return '"' + GO_ESCAPES.sub(lambda match: GO_NAMES[match[0]], show(data)) + '"'


def _dashes(*operands: bytes) -> tuple[str, ...]:
    """Return the separator `--` if an operand begins with a dash."""
    return ("--",) if any(data.startswith(b"-") for data in operands) else ()
