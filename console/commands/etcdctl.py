"""Builds the etcdctl commands that are equivalent to the console's actions.

A conditional write becomes an `etcdctl txn`, whose requests are Go string literals on standard
input. So does a read of a key with a NUL byte, which can't be a shell argument. Everything else
becomes a plain shell command."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from textwrap import indent

from console.commands.command import (
    Body,
    Call,
    Command,
    range_call,
    txn_call,
    watch_call,
)
from console.domain.byte_text import is_plain, show
from console.domain.values.masking import is_masked
from kvserver.client.key_ranges import FROM_NUL, KeyRange, prefix_range
from kvserver.client.txn import Compare, Delete, Get, Operation, Put, Txn, unchanged

BARE = re.compile(rb"[A-Za-z0-9@%+=:,./_][A-Za-z0-9@%+=:,./_-]*\Z")
# A doubled backslash is matched first, so that what follows it is not taken for an escape.
GO_ESCAPES = re.compile(r'\\\\|\\x0a|\\x09|"')
GO_NAMES = {"\\\\": "\\\\", r"\x0a": r"\n", r"\x09": r"\t", '"': r"\""}
NO_SHELL_WORD = "# no etcdctl equivalent: a command line cannot contain a NUL byte"
VALUE_BYTES_MAX = 4096
LONG_VALUE = f"# no command: a value is longer than {VALUE_BYTES_MAX} bytes"
HIDDEN_VALUE = "# no command: a value contains a hidden secret"

ROUTES = {
    "auth disable": ("auth/disable",),
    "auth enable": ("auth/enable",),
    "compaction": ("kv/compaction", "revision"),
    "defrag": ("maintenance/defragment",),
    "endpoint hashkv": ("maintenance/hash",),
    "endpoint status": ("maintenance/status",),
    "lease grant": ("lease/grant", "TTL"),
    "lease keep-alive": ("lease/keepalive", "ID"),
    "lease list": ("lease/leases",),
    "lease revoke": ("lease/revoke", "ID"),
    "lease timetolive": ("lease/timetolive", "ID"),
    "member add": ("cluster/member/add",),
    "member list": ("cluster/member/list",),
    "member promote": ("cluster/member/promote", "ID"),
    "member remove": ("cluster/member/remove", "ID"),
    "move-leader": ("maintenance/transfer-leadership", "targetID"),
    "role add": ("auth/role/add", "name"),
    "role delete": ("auth/role/delete", "role"),
    "role get": ("auth/role/get", "role"),
    "role grant-permission": ("auth/role/grant", "name"),
    "role list": ("auth/role/list",),
    "role revoke-permission": ("auth/role/revoke", "role"),
    "user add": ("auth/user/add", "name"),
    "user delete": ("auth/user/delete", "name"),
    "user get": ("auth/user/get", "name"),
    "user grant-role": ("auth/user/grant", "user", "role"),
    "user list": ("auth/user/list",),
    "user revoke-role": ("auth/user/revoke", "name", "role"),
}
"""Maps each etcdctl subcommand to its JSON gateway path and to the request fields that its
positional arguments fill."""
FLAG_FIELDS = {
    "keys": "keys",
    "physical": "physical",
    "learner": "isLearner",
    "peer_urls": "peerURLs",
}
Flag = bool | str | list[str]


class Unquoted(str):
    """Text that the shell interprets, such as a variable or a comment."""


@dataclass(frozen=True, slots=True)
class Etcdctl:
    """Builds etcdctl commands for the given endpoints and user."""

    endpoints: tuple[str, ...]
    user: str = ""

    def line(
        self, name: str, *operands: str | bytes | int, body: Body | None = None, **flags: Flag
    ) -> Command:
        """Build the etcdctl subcommand `name` and the equivalent JSON gateway call. Integer
        arguments are lease or member IDs. `body` has additional fields for the gateway request."""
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
        request |= {FLAG_FIELDS[flag]: flags[flag] for flag in flags if flag in FLAG_FIELDS}
        return self._words([name, *words], Call(f"/v3/{path}", request | (body or {})))

    def _start(self) -> str:
        start = ["etcdctl", f"--endpoints={','.join(self.endpoints)}"]
        if self.user:
            start.append(f"--user={shell_word(self.user.encode())}")
        return " ".join(start)

    def _command(self, text: str, calls: Sequence[Call], without_values: str = "") -> Command:
        endpoint = next(iter(self.endpoints), "")
        if "://" not in endpoint:
            endpoint = f"http://{endpoint}"
        return Command(text, calls, endpoint, self.user, without_values)

    def _words(self, words: Sequence[str], *calls: Call) -> Command:
        return self._command(" ".join([self._start(), *words]), calls)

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
        flags = [*([f"--limit={limit}"] if limit else []), *_read_flags(revision, consistency)]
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
        """Build a watch command. A range with NUL bytes can't be a shell argument, so it is passed
        to `etcdctl watch -i` on standard input."""
        call = watch_call(keys, revision)
        rev = [f"--rev={revision}"] if revision else []
        if keys.is_everything:  # etcdctl treats "" as the lowest key
            return self._words(["watch", *rev, "--prev-kv", "--prefix", "''"], call)
        flags = [*rev, "--prev-kv"]
        if not keys.has_end:
            flags.append("--from-key")
        bounds = [keys.start, keys.end] if keys.has_end and keys.range_end else [keys.start]
        if any(b"\0" in bound for bound in bounds):
            words = " ".join(["watch", *flags, *map(go_string, bounds)])
            return self._words([f"watch -i <<'END'\n{words}\nEND"], call)
        return self._words(["watch", *flags, *_dashes(*bounds), *map(shell_word, bounds)], call)

    def put(
        self, key: bytes, value: bytes, *, base: int, lease: int = 0, keeps_lease: bool = False
    ) -> Command:
        return self.txn(Txn((unchanged(key, base),), (Put(key, value, lease, keeps_lease),)))

    def delete(self, key: bytes, *, base: int) -> Command:
        return self.txn(Txn((unchanged(key, base),), (Delete(key),)))

    def txn(self, txn: Txn) -> Command:
        """Build a txn command. Compares that etcdctl can't express are replaced by a comment."""
        values = [(one.key, one.given) for one in txn.guards if isinstance(one.given, bytes)]
        values += [(op.key, op.value) for op in (*txn.then, *txn.otherwise) if isinstance(op, Put)]
        without_values = indent(self._txn(txn, _size), "# ") if values else ""
        if any(len(value) > VALUE_BYTES_MAX for _, value in values):
            return self._command(LONG_VALUE, [], without_values)
        if any(is_masked(key, value) for key, value in values):
            return self._command(HIDDEN_VALUE, [], without_values)
        return self._command(self._txn(txn, go_string), [txn_call(txn)], without_values)

    def _txn(self, txn: Txn, value: Callable[[bytes], str]) -> str:
        supported = [guard for guard in txn.guards if _is_supported(guard)]
        text = "\n".join(
            [
                f"{self._start()} txn <<'END'",
                *(_compare(guard, value) for guard in supported),
                "",
                *(_operation(operation, value) for operation in txn.then),
                "",
                *(_operation(operation, value) for operation in txn.otherwise),
                "",
                "END",
            ]
        )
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


def _compare(guard: Compare, value: Callable[[bytes], str]) -> str:
    if isinstance(guard.given, bytes):
        given = value(guard.given)
    else:
        given = go_string(str(guard.given).encode())
    return f"{guard.target}({go_string(guard.key)}) {guard.sign} {given}"


def _operation(operation: Operation, value: Callable[[bytes], str]) -> str:
    if isinstance(operation, Put):
        flags = ["--ignore-lease"] if operation.keeps_lease else []
        flags += [f"--lease={operation.lease:x}"] if operation.lease else []
        flags += _dashes(operation.key, operation.value)
        operands = go_string(operation.key), value(operation.value)
        return " ".join(["put", *flags, *operands])
    flags = []
    if isinstance(operation, Get):
        flags += [f"--limit={operation.limit}"] if operation.limit else []
        flags += ["--keys-only"] if operation.keys_only else []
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
    return '"' + GO_ESCAPES.sub(lambda found: GO_NAMES[found[0]], show(data)) + '"'


def _dashes(*operands: bytes) -> tuple[str, ...]:
    """Return the separator `--` if an operand begins with a dash."""
    return ("--",) if any(data.startswith(b"-") for data in operands) else ()
