"""The `kubernetes` subcommands, which read a Kubernetes cluster's objects without its apiserver.

- `get` prints objects, as `kubectl get` does.
- `analyze` prints the number and size of the objects of each kind.
- `decode` and `encode` convert between a stored value and YAML or JSON.

`kvctl` reads the keys from running members, and `kvutl` from a file. This module has the code that
both programs share (spec/tools.md §4.3).
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import click

from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.json_text import Json, compact, pretty
from kvserver.admin.kubernetes_objects.objects import (
    ENCRYPTED,
    MAGIC,
    decode,
    embedded,
    encode,
    try_decompress,
    type_of,
)
from kvserver.admin.kubernetes_objects.resources import (
    DEFINITIONS,
    ETCD_PREFIX,
    find_resource,
    object_key,
    resource_of,
)
from kvserver.admin.kubernetes_objects.table import Resource
from kvserver.admin.kubernetes_objects.yaml_text import from_yaml, to_yaml
from kvserver.proto import kv_pb2
from kvserver.tools.cli.arguments import (
    EXIT_BAD_INPUT,
    Command,
    CommandFailed,
    Switch,
    bad_arguments,
)
from kvserver.tools.cli.output import columns, write_lines
from kvserver.tools.cli.printing import human_size
from kvserver.tools.cli.terminal import one_line

StoredObject = tuple[kv_pb2.KeyValue, dict[str, Json]]


class ReadKeys(Protocol):
    def __call__(self, key: bytes, *, is_prefix: bool) -> Iterable[kv_pb2.KeyValue]:
        """Return one key, or with `is_prefix` all keys that begin with `key`, in order."""


def decode_object(value: bytes, name: str) -> dict[str, Json]:
    """Decode a stored Kubernetes object. Raises `CommandFailed` if `value` can't be decoded; the
    message starts with `name`, the key or file that the value came from."""
    try:
        return decode(value)
    except ObjectError as error:
        raise CommandFailed(f"{name}: {error}", EXIT_BAD_INPUT) from None


def format_object(content: Json, form: str) -> str:
    return pretty(content) if form == "json" else to_yaml(content)


# -- get


def get_command_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add the options of `get` to a command of `kvctl` or `kvutl`."""
    for option in (
        click.option(
            "--namespace",
            "-n",
            default="default",
            help="the namespace of the objects (default: default)",
        ),
        Switch.option("--all-namespaces", "-A", help="print the objects of all namespaces"),
        click.option(
            "--output",
            "-o",
            "form",
            type=click.Choice(("table", "name", "json", "yaml")),
            default="table",
            help="the output format (default: table)",
        ),
        Switch.option("--show-managed-fields", help="print metadata.managedFields as well"),
        click.option(
            "--etcd-prefix",
            default=ETCD_PREFIX,
            help=f"the apiserver's --etcd-prefix (default {ETCD_PREFIX})",
        ),
    ):
        function = option(function)
    return function


def print_objects(
    read: ReadKeys,
    arguments: Sequence[str],
    *,
    namespace: str,
    all_namespaces: bool,
    form: str,
    show_managed_fields: bool,
    etcd_prefix: str,
) -> None:
    """Print what `kubectl get` would print, from the keys that `read` returns. Raises
    `CommandFailed` for invalid arguments. It also does if an object is missing or unreadable, but
    only after it has printed the others."""
    resource_type, *names = arguments
    if "/" in resource_type:
        resource_type, _, name = resource_type.partition("/")
        names.insert(0, name)
    if "" in names:
        bad_arguments("an object's name can't be empty")
    prefix = ("/" + etcd_prefix.lstrip("/")).rstrip("/")
    resource = _find_resource(read, prefix, resource_type)
    if all_namespaces:
        if names:
            bad_arguments("a name can't be combined with --all-namespaces")
        namespace = ""
    objects: list[StoredObject] = []
    failures: list[CommandFailed] = []
    for name in names or [""]:
        key = object_key(resource, prefix, namespace, name).encode()
        kvs = list(read(key, is_prefix=not name))
        if name and not kvs:
            failures.append(CommandFailed(f'{resource.plural} "{name}" not found'))
        objects += _readable_objects(kvs, failures)
    for kv, content in objects:
        metadata = content.setdefault("metadata", {})
        metadata["resourceVersion"] = str(kv.mod_revision)
        if not show_managed_fields:
            metadata.pop("managedFields", None)
    if objects or not failures:
        _print_objects(objects, resource, namespace, form, is_single=len(names) == 1)
    if failures:
        _print_errors(failures[:-1])
        raise failures[-1]


def _find_resource(read: ReadKeys, prefix: str, resource_type: str) -> Resource:
    """Return the resource that the user has named. Unreadable definitions of custom resources are
    reported only if no other definition matches."""
    failures: list[CommandFailed] = []

    def definitions() -> Iterator[Json]:
        kvs = read(f"{prefix}/{DEFINITIONS}/".encode(), is_prefix=True)
        return (content for _, content in _readable_objects(kvs, failures))

    try:
        return find_resource(resource_type, definitions)
    except ObjectError as error:
        _print_errors(failures)
        raise CommandFailed(str(error)) from None


def _readable_objects(
    kvs: Iterable[kv_pb2.KeyValue], failures: list[CommandFailed]
) -> Iterator[StoredObject]:
    """Yield the objects that can be decoded, and append an error for each other to `failures`."""
    for kv in kvs:
        try:
            content = decode(kv.value)
            if not isinstance(content.get("metadata", {}), dict):
                raise ObjectError("the metadata isn't an object")
        except ObjectError as error:
            failures.append(CommandFailed(f"{one_line(kv.key)}: {error}", EXIT_BAD_INPUT))
        else:
            yield kv, content


def _print_errors(failures: Iterable[CommandFailed]) -> None:
    for failure in failures:
        print(f"Error: {failure}", file=sys.stderr)


def _print_objects(
    objects: list[StoredObject], resource: Resource, namespace: str, form: str, *, is_single: bool
) -> None:
    if form in ("json", "yaml"):
        contents = [content for _, content in objects]
        object_list = {
            "apiVersion": "v1",
            "items": contents,
            "kind": "List",
            "metadata": LIST_METADATA,
        }
        content = contents[0] if is_single else object_list
        write_lines([format_object(content, form).removesuffix("\n")])
    elif not objects:
        where = f" in {namespace} namespace" if resource.is_namespaced and namespace else ""
        print(f"No resources found{where}.", file=sys.stderr)
    elif form == "name":
        full_type = f"{resource.plural}.{resource.group}".rstrip(".")
        write_lines(
            one_line(f"{full_type}/{content['metadata'].get('name', '')}") for _, content in objects
        )
    else:
        write_lines(_table(objects, has_namespace=resource.is_namespaced and not namespace))


LIST_METADATA = {"resourceVersion": ""}


def _table(
    objects: Iterable[tuple[kv_pb2.KeyValue, Mapping[str, Json]]], has_namespace: bool
) -> list[str]:
    titles = ["NAME", "CREATED", "VERSION", "REVISION", "SIZE"]
    if has_namespace:
        titles.insert(0, "NAMESPACE")
    rows = []
    for kv, content in objects:
        metadata = content["metadata"]
        row = [
            metadata.get("name", ""),
            metadata.get("creationTimestamp") or "",
            str(kv.version),
            str(kv.mod_revision),
            human_size(len(kv.value)),
        ]
        if has_namespace:
            row.insert(0, metadata.get("namespace", ""))
        rows.append(row)
    return columns(titles, rows)


# -- analyze


@dataclass(slots=True)
class _Sizes:
    """The number and size of a group of objects."""

    count: int = 0
    size_bytes: int = 0
    largest_bytes: int = 0
    history_bytes: int = 0

    def add(self, size_bytes: int, history_bytes: int) -> None:
        self.count += 1
        self.size_bytes += size_bytes
        self.largest_bytes = max(self.largest_bytes, size_bytes)
        self.history_bytes += history_bytes


def print_sizes(
    kvs: Iterable[kv_pb2.KeyValue], history_bytes: Mapping[bytes, int] | None = None
) -> None:
    """Print the number and size of the objects of each kind, largest total first.

    `history_bytes` is the size of all stored versions of each key, if it is known.
    """
    by_kind: defaultdict[str, _Sizes] = defaultdict(_Sizes)
    total = _Sizes()
    for kv in kvs:
        size = len(kv.key) + len(kv.value)
        history_size = history_bytes.get(kv.key, 0) if history_bytes else 0
        by_kind[_kind_label(kv)].add(size, history_size)
        total.add(size, history_size)
    titles = ["KIND", "OBJECTS", "SIZE", "LARGEST"]
    if history_bytes is not None:
        titles.append("ALL VERSIONS")
    ranked = sorted(by_kind.items(), key=_largest_first)
    rows = []
    for label, sizes in [*ranked, ("Total", total)]:
        row = [
            label,
            str(sizes.count),
            human_size(sizes.size_bytes),
            human_size(sizes.largest_bytes),
        ]
        if history_bytes is not None:
            row.append(human_size(sizes.history_bytes))
        rows.append(row)
    write_lines(columns(titles, rows))


def _kind_label(kv: kv_pb2.KeyValue) -> str:
    """Name an object's kind. A value that can't be read counts under the resource of its key."""
    with suppress(ObjectError):
        version, kind = type_of(kv.value)
        if kind:
            return f"{kind} ({version})"
    resource = resource_of(kv.key.decode(errors="replace"))
    if kv.value.startswith(ENCRYPTED):
        return f"{resource} (encrypted)".lstrip()
    return f"{resource} (unreadable)" if resource else "(not an object)"


def _largest_first(item: tuple[str, _Sizes]) -> tuple[int, int, str]:
    label, sizes = item
    return -sizes.history_bytes, -sizes.size_bytes, label


# -- decode and encode


@click.command(
    "decode",
    cls=Command,
    help="Print a stored value, from standard input, as YAML or JSON. The input may be the "
    "whole output of `etcdctl get KEY`.",
)
@click.option("--file", "-f", "path", help="read this file instead of standard input")
@click.option(
    "--output", "-o", "form", type=click.Choice(("yaml", "json", "proto")), default="yaml"
)
@Switch.option("--meta-only", help="print only the object's type and metadata")
@Switch.option(
    "--batch-process",
    help="read one hexadecimal value per line, and print OK|JSON or ERROR:REASON| for each",
)
def decode_command(path: str | None, form: str, meta_only: bool, batch_process: bool) -> None:
    if batch_process:
        if path:
            bad_arguments("--batch-process reads standard input, not --file")
        for line in sys.stdin:
            print(_batch_response(line, meta_only), flush=True)
        return
    data = _read_input(path)
    if form == "proto":
        sys.stdout.buffer.write(try_decompress(_extract_object(data)))
        return
    content = decode_object(_extract_object(data), path or "standard input")
    write_lines([format_object(_select_fields(content, meta_only), form).removesuffix("\n")])


@click.command(
    "encode",
    cls=Command,
    help="Convert an object to the value that an apiserver would store. The object is read as "
    "YAML or JSON from standard input.",
)
@click.option("--file", "-f", "path", help="read this file instead of standard input")
def encode_command(path: str | None) -> None:
    try:
        content = from_yaml(_read_input(path).decode())
        if not isinstance(content, dict):
            raise ObjectError("expected an object with fields such as apiVersion and kind")
        value = encode(content)
    except (ObjectError, UnicodeDecodeError) as error:
        raise CommandFailed(f"{path or 'standard input'}: {error}", EXIT_BAD_INPUT) from None
    sys.stdout.buffer.write(value)


def _read_input(path: str | None) -> bytes:
    return sys.stdin.buffer.read() if path is None else Path(path).read_bytes()


def _extract_object(data: bytes) -> bytes:
    """Return the stored object in `data`, which may be the whole output of `etcdctl get`."""
    try:
        value = embedded(data)
    except ObjectError as error:
        raise CommandFailed(f"the object is cut off: {error}", EXIT_BAD_INPUT) from None
    rest = b"\n" + data.replace(value, b"", 1)
    if MAGIC in rest or b'\n{"' in rest:
        raise CommandFailed("the input has several objects; use `kubernetes get`", EXIT_BAD_INPUT)
    return value


def _select_fields(content: dict[str, Json], is_meta_only: bool) -> dict[str, Json]:
    if not is_meta_only:
        return content
    return {name: content[name] for name in ("apiVersion", "kind", "metadata") if name in content}


def _batch_response(line: str, is_meta_only: bool) -> str:
    try:
        return f"OK|{compact(_select_fields(decode(embedded(bytes.fromhex(line))), is_meta_only))}"
    except ValueError as error:
        return f"ERROR:{error}|"
