"""`kvctl edit`, which lets the user change a key's value in a text editor."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from kvserver.admin.batches import Change, txn_of
from kvserver.admin.kubernetes_objects.compression import FRAME_MAGIC
from kvserver.admin.kubernetes_objects.objects import ENCRYPTED, MAGIC
from kvserver.admin.values.value_check import apparent_format, check, format_of, is_text
from kvserver.platform.private_files import create_private
from kvserver.tools.cli.arguments import CommandFailed, os_reason
from kvserver.tools.cli.terminal import escaped
from kvserver.tools.kvctl.connection import Connection, CtlSettings, call_errors, ctl_command
from kvserver.tools.kvctl.machine_defaults import caller_environment


@ctl_command(
    "edit",
    arguments="<key>",
    help="Change a text value in $EDITOR. It is stored only if no other client has changed it "
    "meanwhile, and if JSON, YAML or TOML is still valid.",
)
def edit(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    key = os.fsencode(arguments[0])
    connection = Connection(settings)
    current = connection.client.get(key)
    before = current.value if current else b""
    if current and (not is_text(before) or before.startswith(ENCRYPTED)):
        raise CommandFailed(_binary_refusal(arguments[0], before, has_lease=bool(current.lease)))
    revision = current.mod_revision if current else 0
    value_format = format_of(key, before)
    with draft_file(before, value_format) as path, call_errors():
        after = run_editor(path, before, value_format)
        if after == before:
            print("not changed")
            return
        change = Change(key, revision, after, keeps_lease=bool(current))
        response = connection.client.txn(*txn_of([change]))
        if not response.succeeded:
            raise CommandFailed(
                f"{arguments[0]} was changed by another client meanwhile; compare your text with "
                "the new value and edit again"
            )
    print(f"stored at revision {response.header.revision}")


def _binary_refusal(key: str, value: bytes, *, has_lease: bool) -> str:
    """Explain that an editor would damage `value`, and name the commands that can change it."""
    get = f"kvctl get --print-value-only {shlex.quote(key)}"
    put = f"kvctl put {'--ignore-lease ' if has_lease else ''}{shlex.quote(key)}"
    if value.startswith(ENCRYPTED):
        return f"{key} is an encrypted Kubernetes object. Use `kubectl edit`"
    if value.startswith((MAGIC, FRAME_MAGIC)):
        return (
            f"{key} is a Kubernetes object, which a text editor would damage. Use `kubectl edit`. "
            f"Without an API server, run `{get} | kvctl kubernetes decode > object.yaml`, edit "
            f"that file, and run `kvctl kubernetes encode -f object.yaml > object.bin && {put} "
            "< object.bin`"
        )
    return (
        f"the value of {key} isn't text, so a text editor would damage it. "
        f"To replace it with a file, run `{put} < FILE`"
    )


@contextmanager
def draft_file(value: bytes, value_format: str) -> Iterator[str]:
    """Write `value` to a temporary file for editing, and yield its path.

    The file is in a private directory, because editors write backup copies next to it. The
    directory is deleted at the end. But if the command fails or is interrupted after an edit, the
    file is kept, and the error message gives its path."""
    path = Path(tempfile.mkdtemp(prefix="kvctl-"), f"value.{value_format or 'txt'}")
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    is_kept = False
    try:
        with os.fdopen(create_private(str(path)), "wb") as file:
            file.write(value)
        yield str(path)
    except (CommandFailed, KeyboardInterrupt, click.Abort) as error:
        is_kept = path.exists() and path.read_bytes() != value
        if not is_kept:
            raise
        failure = error if isinstance(error, CommandFailed) else CommandFailed("interrupted")
        raise CommandFailed(
            f"{failure}. Your text is in {path}", failure.code, failure.endpoint
        ) from None
    finally:
        signal.signal(signal.SIGINT, previous_handler)
        if not is_kept:
            shutil.rmtree(path.parent)


def editor_command() -> list[str]:
    """Return the user's editor and its arguments. Raises CommandFailed if they are invalid."""
    text = os.environ.get("VISUAL") or os.environ.get("EDITOR") or "vi"
    with suppress(ValueError):
        if words := shlex.split(text):
            return words
    raise CommandFailed(f"the editor {text!r} is not a command. Check $VISUAL and $EDITOR")


def run_editor(path: str, before: bytes, value_format: str) -> bytes:
    """Open the file `path` in the user's editor and return the edited text.

    `before` is the original value. If the edit adds a syntax error, the user can edit again. Raises
    `CommandFailed` if the editor fails, or the user doesn't correct the error."""
    editor = editor_command()
    while True:
        # Ignore Ctrl-C while the editor runs, because the editor handles it.
        previous_handler = signal.signal(signal.SIGINT, lambda *_: None)
        try:
            code = subprocess.run([*editor, path], env=caller_environment(), check=False).returncode
        except OSError as error:
            raise CommandFailed(f"{editor[0]}: {os_reason(error)}") from None
        finally:
            signal.signal(signal.SIGINT, previous_handler)
        if code:
            raise CommandFailed(f"{editor[0]} ended with exit status {code}; nothing was stored")
        after = Path(path).read_bytes()
        if not before.endswith(b"\n"):  # remove the final line ending that editors add
            is_crlf = b"\r\n" in before and after.endswith(b"\r\n") and not before.endswith(b"\r")
            after = after.removesuffix(b"\r\n" if is_crlf else b"\n")
        reason = syntax_error(after, value_format)
        # Accept an invalid value if the value was already invalid before the edit.
        if not reason or (before and syntax_error(before, value_format)):
            return after
        text = f"the value is not valid {(value_format or 'json').upper()}: {reason}"
        if not os.isatty(0) or not click.confirm(f"{escaped(text)}\nEdit again?", default=True):
            raise CommandFailed(f"{text}. Nothing was stored")


def syntax_error(value: bytes, value_format: str) -> str:
    """Describe the syntax error in a value of this format, or return "" if it is valid. Without a
    format, only a value that begins like a JSON object is checked."""
    value_format = value_format or apparent_format(value.decode(errors="replace"))
    try:
        error = check(value_format, value.decode()) if value_format else None
    except UnicodeDecodeError:
        return "it isn't UTF-8"
    return f"{error.message} (line {error.line}, column {error.column})" if error else ""
