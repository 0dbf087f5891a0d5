"""The commands for Kubernetes objects that `kvctl` and `kvutl` share (spec/tools.md §4.3).

`kvctl` reads the objects from a cluster, `kvutl` from a file.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Protocol

import click

from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.json_text import Json, compact, pretty
from kvserver.admin.kubernetes_objects.objects import MAGIC, decode, embedded, encode, type_of
from kvserver.admin.kubernetes_objects.resources import (
    DEFINITIONS,
    ETCD_PREFIX,
    find_resource,
    object_key,
)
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


class ReadKeys(Protocol):
    def __call__(self, key: bytes, *, is_prefix: bool) -> Iterable[kv_pb2.KeyValue]:
        """Return one key, or with `is_prefix` all keys that begin with `key`, in order."""


def decoded(value: bytes, name: str) -> dict[str, Json]:
    """Decode a stored Kubernetes object. Raises CommandFailed, with `name` in the message."""
    try:
        return decode(value)
    except ObjectError as error:
        raise CommandFailed(f"{name}: {error}", EXIT_BAD_INPUT) from None


def text_of(content: Json, form: str) -> str:
    return pretty(content) if form == "json" else to_yaml(content)


# -- get


def get_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add the options of `get` to a command of `kvctl` or `kvutl`."""
    for option in (
        click.option("--namespace", "-n", default="default", help="default: default"),
        Switch.option("--all-namespaces", "-A", help="the objects of all namespaces"),
        click.option(
            "--output",
            "-o",
            "form",
            type=click.Choice(("table", "name", "json", "yaml")),
            default="table",
            help="default: table",
        ),
        Switch.option("--show-managed-fields", help="print metadata.managedFields as well"),
        click.option(
            "--etcd-prefix",
            default=ETCD_PREFIX,
            help=f"the option of the apiserver (default {ETCD_PREFIX})",
        ),
    ):
        function = option(function)
    return function


def get_objects(
    read: ReadKeys,
    arguments: Sequence[str],
    *,
    namespace: str,
    all_namespaces: bool,
    form: str,
    show_managed_fields: bool,
    etcd_prefix: str,
) -> None:
    """Print what `kubectl get` would print, from the keys that `read` returns."""
    if not arguments:
        bad_arguments("get needs a type of resource, such as pods")
    word, *names = arguments
    if "/" in word:
        word, _, name = word.partition("/")
        names.insert(0, name)
    if "" in names:
        bad_arguments("a name can't be empty")
    prefix = ("/" + etcd_prefix.lstrip("/")).rstrip("/")

    def definitions() -> Iterator[Json]:
        for kv in read(f"{prefix}/{DEFINITIONS}/".encode(), is_prefix=True):
            yield decoded(kv.value, kv.key.decode(errors="replace"))

    try:
        resource = find_resource(word, definitions)
    except ObjectError as error:
        raise CommandFailed(str(error)) from None
    if all_namespaces:
        if names:
            bad_arguments("a name can't be combined with --all-namespaces")
        namespace = ""
    found: list[tuple[kv_pb2.KeyValue, dict[str, Json]]] = []
    for name in names or [""]:
        key = object_key(resource, prefix, namespace, name).encode()
        kvs = list(read(key, is_prefix=not name))
        if name and not kvs:
            raise CommandFailed(f'{resource.plural} "{name}" not found')
        found += [(kv, decoded(kv.value, kv.key.decode(errors="replace"))) for kv in kvs]
    for kv, content in found:
        metadata = content.setdefault("metadata", {})
        metadata["resourceVersion"] = str(kv.mod_revision)
        if not show_managed_fields:
            metadata.pop("managedFields", None)
    if form in ("json", "yaml"):
        contents = [content for _, content in found]
        listed = {"apiVersion": "v1", "items": contents, "kind": "List", "metadata": LIST_METADATA}
        content = contents[0] if len(names) == 1 else listed
        write_lines([text_of(content, form).removesuffix("\n")])
    elif not found:
        where = f" in {namespace} namespace" if resource.is_namespaced and namespace else ""
        print(f"No resources found{where}.", file=sys.stderr)
    elif form == "name":
        full = f"{resource.plural}.{resource.group}".rstrip(".")
        write_lines(
            one_line(f"{full}/{content['metadata'].get('name', '')}") for _, content in found
        )
    else:
        write_lines(_table(found, has_namespace=resource.is_namespaced and not namespace))


LIST_METADATA = {"resourceVersion": ""}


def _table(
    found: Iterable[tuple[kv_pb2.KeyValue, Mapping[str, Json]]], has_namespace: bool
) -> list[str]:
    titles = ["NAMESPACE"] * has_namespace + ["NAME", "CREATED", "VERSION", "REVISION", "SIZE"]
    rows = []
    for kv, content in found:
        metadata = content["metadata"]
        rows.append(
            [metadata.get("namespace", "")] * has_namespace
            + [
                metadata.get("name", ""),
                metadata.get("creationTimestamp") or "",
                str(kv.version),
                str(kv.mod_revision),
                human_size(len(kv.value)),
            ]
        )
    return columns(titles, rows)


# -- analyze


def print_sizes(
    kvs: Iterable[kv_pb2.KeyValue], history_bytes: Mapping[bytes, int] | None = None
) -> None:
    """Print the number and size of the objects of each kind, largest total first.

    `history_bytes` is the size of all stored versions of each key, if it is known.
    """
    totals: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0, 0, 0])
    for kv in kvs:
        try:
            version, kind = type_of(kv.value)
        except ObjectError:
            version, kind = "", ""
        total = totals[f"{kind} ({version})" if kind else "(not an object)"]
        size = len(kv.key) + len(kv.value)
        total[0] += 1
        total[1] += size
        total[2] = max(total[2], size)
        total[3] += (history_bytes or {}).get(kv.key, 0)
    titles = ["KIND", "OBJECTS", "SIZE", "LARGEST"] + ["ALL VERSIONS"] * (history_bytes is not None)
    sums = [sum(column) for column in zip(*totals.values(), strict=True)] or [0] * 4
    sums[2] = max((total[2] for total in totals.values()), default=0)
    ranked = sorted(totals.items(), key=lambda item: (-item[1][3], -item[1][1], item[0]))
    rows = [
        [name, str(count), *map(human_size, sizes)][: len(titles)]
        for name, (count, *sizes) in [*ranked, ("Total", sums)]
    ]
    write_lines(columns(titles, rows))


# -- decode and encode


@click.command(
    "decode",
    cls=Command,
    help="Print a stored value, from standard input, as YAML or JSON. The input may be the "
    "whole output of `etcdctl get KEY`.",
)
@click.option("--file", "-f", "path", help="a file instead of standard input")
@click.option(
    "--output", "-o", "form", type=click.Choice(("yaml", "json", "proto")), default="yaml"
)
@Switch.option("--meta-only", help="only the type and the metadata")
@Switch.option(
    "--batch-process", help="read one value in hexadecimal per line, answer OK|… or ERROR:…|"
)
def decode_command(path: str | None, form: str, meta_only: bool, batch_process: bool) -> None:
    if batch_process:
        if path:
            bad_arguments("--batch-process reads standard input, not --file")
        for line in sys.stdin:
            print(_batch_response(line, meta_only), flush=True)
        return
    data = _input(path)
    if form == "proto":
        sys.stdout.buffer.write(_embedded(data))
        return
    content = decoded(_embedded(data), path or "standard input")
    write_lines([text_of(_shortened(content, meta_only), form).removesuffix("\n")])


@click.command(
    "encode",
    cls=Command,
    help="Write the value that an apiserver stores for an object, which is read as YAML or "
    "JSON from standard input.",
)
@click.option("--file", "-f", "path", help="a file instead of standard input")
def encode_command(path: str | None) -> None:
    try:
        content = from_yaml(_input(path).decode())
        if not isinstance(content, dict):
            raise ObjectError("expected an object")
        value = encode(content)
    except (ObjectError, UnicodeDecodeError) as error:
        raise CommandFailed(f"{path or 'standard input'}: {error}", EXIT_BAD_INPUT) from None
    sys.stdout.buffer.write(value)


def _input(path: str | None) -> bytes:
    return sys.stdin.buffer.read() if path is None else Path(path).read_bytes()


def _embedded(data: bytes) -> bytes:
    try:
        value = embedded(data)
    except ObjectError as error:
        raise CommandFailed(f"the object is cut off: {error}", EXIT_BAD_INPUT) from None
    rest = b"\n" + data.replace(value, b"", 1)
    if MAGIC in rest or b'\n{"' in rest:
        raise CommandFailed("the input has several objects; use `kubernetes get`", EXIT_BAD_INPUT)
    return value


def _shortened(content: dict[str, Json], is_meta_only: bool) -> dict[str, Json]:
    if not is_meta_only:
        return content
    return {name: content[name] for name in ("apiVersion", "kind", "metadata") if name in content}


def _batch_response(line: str, is_meta_only: bool) -> str:
    try:
        return f"OK|{compact(_shortened(decode(embedded(bytes.fromhex(line))), is_meta_only))}"
    except ValueError as error:
        return f"ERROR:{error}|"
