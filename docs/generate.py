"""Generates the pages in docs/reference from the code. Each function returns Markdown.

`make reference` writes the pages, and `make docs` fails if one is outdated."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import time
import urllib.request
from argparse import SUPPRESS, ArgumentParser
from collections.abc import Callable, Iterator
from importlib import import_module
from inspect import isfunction
from pathlib import Path
from typing import Any, get_type_hints

import click
import django
import yaml
from django.core.management import call_command, load_command_class
from google.protobuf.message import Message
from prometheus_client import REGISTRY, generate_latest

from console.config import VARIABLES
from console.main import COMMANDS
from kvserver.client import Client, KeyValue
from kvserver.config import flags
from kvserver.machine.main import keydeck
from kvserver.operator.__main__ import main as operator
from kvserver.testing.ports import free_ports
from kvserver.tools.kvctl.main import kvctl
from kvserver.tools.kvutl.main import kvutl

MARKER = "<!-- `make reference` generates the rest of this page from the code. -->"
REFERENCE = Path(__file__).parent / "reference"
RESOURCES = Path(__file__).parent.parent / "deploy" / "chart" / "crds"
PUBLIC_MODULES = ("kvserver.client", "kvserver.testing")
LIMITS = ("minimum", "maximum", "maxLength", "maxItems")


def escaped(text: str) -> str:
    """Turn a help text into one line of Markdown. Only its code spans remain markup."""
    parts = re.split(r"(`[^`]*`)", " ".join(text.split()))
    parts[::2] = [re.sub(r"[\\*<]|\b_|_\b", r"\\\g<0>", part) for part in parts[::2]]
    return "".join(parts)


def entry(term: str, text: str, **facts: object) -> str:
    """Return an item of a list, with the facts that aren't empty."""
    listed = [
        f"{name.replace('_', ' ').capitalize()}: `{value}`."
        for name, value in facts.items()
        if value not in ("", None)
    ]
    if text and text[-1] not in ".]":
        text += "."
    return f"- **`{term.strip()}`**: {' '.join([text, *listed]).strip()}".rstrip(": ") + "\n"


def server_flags() -> Iterator[str]:
    for group in flags.GROUPS:
        yield f"## {group}\n"
        for flag in (flag for flag in flags.FLAGS.values() if flag.group == group):
            text, derived = re.fullmatch(r"(.*?)(?: \[(.*)\])?", flag.help).groups()
            key = "not available" if flag.key == flags.NO_FILE_KEY else flag.key
            term = f"--{flag.name} {flag.kind.name}"
            yield entry(term, escaped(text), default=flag.default or derived, in_the_file=key)
    yield "## Flags that only Keydeck has\n"
    yield "etcd doesn't start with these flags, so remove them before you move a member to etcd:"
    own = [f"`--{flag.name}`" for flag in flags.FLAGS.values() if flag.is_keydeck_only]
    yield ", ".join(own) + ".\n"
    yield "## Older names\n"
    yield from (entry(f"--{old}", f"Now `--{new}`.") for old, new in flags.ALIASES.items())
    for old, gate in flags.GATE_FLAGS.items():
        yield entry(f"--{old}", f"Now the feature gate `{gate}`.")
    yield "## Removed flags\n"
    yield "These are accepted without effect, unless their value turns on a removed feature:"
    yield ", ".join(f"`--{name}`" for name in flags.REMOVED) + "."


def option_entry(option: click.Option, context: click.Context) -> str:
    value = "" if option.is_flag else option.make_metavar(context)
    text = escaped(option.help or "")
    default = option.default if isinstance(option.default, str | int | float) else None
    if default and value == "DURATION":
        default = f"{default:g}s"
    return entry(
        f"{', '.join(option.opts)} {value}",
        text,
        default=None if "default" in text else default or None,
        variable=option.envvar,
    )


def command(found: click.Command, name: str, level: int = 2) -> Iterator[str]:
    """Describe a command of Click with its options and all commands below it."""
    context = click.Context(found, info_name=name)
    yield f"{'#' * level} {name}\n\n{escaped(found.help or '')}\n"
    if isinstance(found, click.Group):
        for word, child in found.commands.items():
            yield from command(child, f"{name} {word}", level + 1) if not child.hidden else ()
    else:
        yield f"```\n{name} {' '.join(found.collect_usage_pieces(context))}\n```\n"
    for option in found.params:
        if isinstance(option, click.Option) and not option.hidden:
            yield option_entry(option, context)


def tool(root: Any) -> Iterator[str]:
    yield "## Options of every command\n"
    yield from (option_entry(option, click.Context(root)) for option in root.global_options)
    for word, child in root.commands.items():
        yield from command(child, f"{root.name} {word}")


def machine_commands() -> Iterator[str]:
    for word, child in keydeck.commands.items():
        yield from command(child, f"keydeck {word}")


def console_settings() -> Iterator[str]:
    yield "## Environment variables\n"
    yield from (entry(name, text, default=default) for name, (default, text) in VARIABLES.items())
    for name in COMMANDS:
        found = load_command_class("console", name.replace("-", "_"))
        parser = ArgumentParser(f"keydeck {name}", description=found.help, add_help=False)
        found.add_arguments(parser)
        yield f"## keydeck {name}\n\n{escaped(found.help)}\n"
        for action in (action for action in parser._actions if action.help != SUPPRESS):
            value = "" if action.nargs == 0 else str(action.metavar or action.dest.upper())
            text = escaped((action.help or "") % vars(action))
            term = f"{', '.join(action.option_strings)} {value}"
            yield entry(term, text)


def scrape_member() -> str:
    """Start a member, and return its metrics."""
    client, peer = (f"http://127.0.0.1:{port}" for port in free_ports(2))
    with tempfile.TemporaryDirectory() as directory:
        options = [f"--data-dir={directory}", "--metrics=extensive", "--log-level=error"]
        options += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        options += [f"--listen-peer-urls={peer}"]
        with subprocess.Popen([sys.executable, "-m", "kvserver", *options]) as member:
            try:
                while member.poll() is None:
                    try:
                        return urllib.request.urlopen(f"{client}/metrics").read().decode()
                    except OSError:
                        time.sleep(0.1)
            finally:
                member.terminate()
    raise RuntimeError("the member did not start")


def metric_entries(exposition: str, prefix: str = "") -> Iterator[str]:
    families = re.findall(r"^# HELP (\S+) (.*)\n# TYPE \S+ (\w+)", exposition, re.MULTILINE)
    for name, text, kind in sorted(families):
        if name.startswith(prefix) and not name.endswith("_created"):
            yield entry(name, escaped(text), type=kind)


def metrics() -> Iterator[str]:
    from console.web import probes  # needs Django's models

    yield "## Server\n"
    yield from metric_entries(scrape_member())
    yield "## Console\n"
    yield from metric_entries(probes.metrics().content.decode())
    yield "## Operator\n"
    import_module("kvserver.operator.controller")  # registers the metrics
    yield from metric_entries(generate_latest(REGISTRY).decode(), "keydeck_operator_")


def fields(schema: dict[str, Any], path: str) -> Iterator[str]:
    if "items" in schema:
        yield from fields(schema["items"], f"{path}[]")
    for name, field in schema.get("properties", {}).items():
        text = escaped(field.get("description", ""))
        default = field.get("default")
        yield entry(
            f"{path}.{name}",
            f"**Required.** {text}".strip() if name in schema.get("required", ()) else text,
            type=" | ".join(field.get("enum", ())) or field.get("type"),
            default=None if isinstance(default, dict) else _as_yaml(default),
            **{re.sub("[A-Z]", r"_\g<0>", limit): field.get(limit) for limit in LIMITS},
        )
        yield from fields(field, f"{path}.{name}")


def _as_yaml(value: object) -> object:
    return str(value).lower() if isinstance(value, bool) else value


def resources() -> Iterator[str]:
    definitions = [yaml.safe_load(path.read_text())["spec"] for path in RESOURCES.glob("*.yaml")]
    for definition in sorted(definitions, key=lambda found: found["names"]["kind"]):
        names, [version] = definition["names"], definition["versions"]
        schema = version["schema"]["openAPIV3Schema"]
        yield f"## {names['kind']}\n\n{escaped(schema['description'])}\n"
        yield f"`apiVersion: {definition['group']}/{version['name']}`, "
        yield f"short name `{names['shortNames'][0]}`.\n"
        for part in ("spec", "status"):
            yield f"### {names['kind']} {part}\n"
            yield from fields(schema["properties"][part], part)
    yield from command(operator, "python -m kvserver.operator")


def python_object(name: str, found: Any) -> str:
    """Return the reStructuredText directive for a public function or class."""
    if not isinstance(found, type):
        return f".. autofunction:: {name}"
    if issubclass(found, Message):
        listed = ", ".join(f"``{field.name}``" for field in found.DESCRIPTOR.fields)
        return f".. py:class:: {name}\n\n   etcd's protobuf message, with the fields {listed}."
    if issubclass(found, Exception):
        return f".. autoexception:: {name}()\n   :members:\n   :show-inheritance:"
    inherited = ":inherited-members: tuple, dict, int"
    is_provided = name.endswith(("Election", "Lease", "Lock", "Watch", "Cluster", "Member"))
    name += "()" * is_provided
    return f".. autoclass:: {name}\n   :members:\n   :undoc-members:\n   {inherited}"


def python_objects() -> Iterator[str]:
    """Describe the classes and functions. This needs Sphinx, so only the site has the result."""
    for module in map(import_module, PUBLIC_MODULES):
        objects = {name: getattr(module, name) for name in module.__all__}
        errors = [name for name in objects if Exception in getattr(objects[name], "__mro__", ())]
        yield f"## {module.__name__}\n\n```{{eval-rst}}\n.. py:module:: {module.__name__}\n"
        for name in sorted(objects, key=lambda name: (name != "Client", name in errors)):
            yield f"{python_object(name, objects[name])}\n"
        yield "```\n"


def response_messages() -> Iterator[str]:
    """Describe the messages that the client's methods return, and those in their fields."""
    hints = map(get_type_hints, filter(isfunction, vars(Client).values()))
    results = [hint.get("return") for hint in hints]
    found = [kind.DESCRIPTOR for kind in results if type(kind) is type(KeyValue)]
    yield "## Responses\n\nEach response also has a `header`. They are protobuf messages.\n"
    yield "| message | fields |\n|---|---|"
    for message in found:
        found += {f.message_type for f in message.fields if f.message_type} - {*found}
    for message in sorted({*found}, key=lambda message: message.name):
        fields = [
            f"`{field.name}`" + (f": {'list of ' * field.is_repeated}{kind.name}" if kind else "")
            for field in message.fields
            for kind in [field.message_type]
            if field.name != "header"
        ]
        if fields:
            yield f"| {message.name} | {', '.join(fields)} |"


PAGES: dict[str, Callable[[], Iterator[str]]] = {
    "server": server_flags,
    "keydeck": machine_commands,
    "kvctl": lambda: tool(kvctl),
    "kvutl": lambda: tool(kvutl),
    "console-settings": console_settings,
    "metrics": metrics,
    "custom-resources": resources,
    "python-api": response_messages,
}


def generated(page: Path) -> str:
    """Return what a page of docs/reference should contain. Its introduction is kept."""
    introduction, _, _ = page.read_text(encoding="utf-8").partition(MARKER)
    return "\n".join([introduction + MARKER, "", *PAGES[page.stem]()]).rstrip() + "\n"


def start_django() -> None:
    """Give the console an empty database, from which it collects some of its metrics."""
    os.environ["DJANGO_SETTINGS_MODULE"] = "console.settings"
    os.environ["KEYDECK_DATABASE_URL"] = "sqlite::memory:"
    django.setup()
    call_command("migrate", verbosity=0)


def main() -> None:
    start_django()
    for page in REFERENCE.glob("*.md"):
        page.write_text(generated(page), encoding="utf-8")


if __name__ == "__main__":
    main()
