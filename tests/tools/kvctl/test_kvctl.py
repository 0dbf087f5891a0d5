"""The commands of `kvctl` that etcdctl doesn't have. The others are compared with etcdctl
(tests/compat)."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from kvserver.admin.kubernetes_objects.objects import decode
from kvserver.client import Client
from kvserver.client.transport import Transport
from kvserver.platform.private_files import atomic_write
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import CommandFailed
from kvserver.tools.kvctl.edit import run_editor
from kvserver.tools.kvctl.mirror import Mirror
from kvserver.tools.kvctl.watch import run_program
from tests.support.kubernetes.compressed_objects import CONFIG_MAP
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, PROGRAMS, ServerProcess
from tests.tools.cli.calling import Result, call

pytestmark = pytest.mark.integration

Run = Callable[..., Result]
Done = Callable[..., str]


def revision(done: Done) -> int:
    return int(done("get", "x", "-w", "fields").split('"Revision" : ')[1].split()[0])


@pytest.fixture
def editor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], str]:
    """A function that creates a fake editor: a shell script that gets the file as `$1`."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))  # kvctl keeps edits that it can't store

    def make(script: str) -> str:
        path = tmp_path / "editor"
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)
        return str(path)

    return make


def test_edit_command_stores_the_new_value_and_keeps_the_lease_of_the_key(
    done: Done, editor: Callable[[str], str]
) -> None:
    lease = done("lease", "grant", "600").split()[1]
    done("put", "edit/a", '{"n": 1}', f"--lease={lease}")
    done("edit", "edit/a", VISUAL=editor("sed -i s/1/2/ $1; echo >> $1"))  # as vi does
    fields = done("get", "edit/a", "-w", "fields", "--hex")
    assert '"Value" : "{\\"n\\": 2}"' in fields
    assert f'"Lease" : {lease}' in fields
    assert done("edit", "edit/a", VISUAL=editor("true")) == "not changed\n"


@pytest.mark.parametrize(
    ("before", "saved", "stored"),
    [
        (b"a\r\nb", b"a\r\nc\r\n", b"a\r\nc"),
        (b"a\r\nb\r", b"a\r\nc\r\n", b"a\r\nc\r"),
        (b"a\n", b"b\n", b"b\n"),
        (b"a", b"a\n\n", b"a\n"),
    ],
)
def test_edit_drops_only_the_line_ending_that_editors_add(
    editor, tmp_path: Path, monkeypatch, before: bytes, saved: bytes, stored: bytes
) -> None:
    monkeypatch.setenv("VISUAL", editor("true"))
    (path := tmp_path / "value").write_bytes(saved)
    assert run_editor(str(path), before, "") == stored


@pytest.mark.parametrize("command", [" ", "vi '"])
def test_edit_refuses_an_editor_that_is_no_command(command: str, monkeypatch) -> None:
    monkeypatch.setenv("VISUAL", command)
    with pytest.raises(CommandFailed, match="is not a command"):
        run_editor("/no/such/file", b"", "")


@pytest.mark.parametrize("value", [b"\xff", b"\n\x03web", b"k8s:enc:aescbc:v1:a:b", CONFIG_MAP])
def test_edit_refuses_a_value_that_is_not_text(kvctl: Run, done: Done, editor, value) -> None:
    assert kvctl("put", "edit/binary", stdin=value).code == 0
    before = revision(done)
    result = kvctl("edit", "edit/binary", VISUAL=editor("echo more >> $1"))
    assert (result.code, revision(done)) == (1, before)


def test_commands_that_edit_suggests_change_a_kubernetes_object(
    kvctl: Run, done: Done, server: ServerProcess, tmp_path: Path
) -> None:
    lease = done("lease", "grant", "600").split()[1]
    kvctl("put", "edit/object", f"--lease={lease}", stdin=CONFIG_MAP)
    _, save, store = re.findall("`(.*?)`", kvctl("edit", "edit/object").err)
    script = f"{save} && sed -i s/needle7/changed/ object.yaml && {store}"
    variables = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "ETCDCTL_ENDPOINTS": server.client_url}
    subprocess.run(script, shell=True, cwd=tmp_path, env=os.environ | variables, check=True)
    with server.client() as client:
        stored = client.get("edit/object")
    assert stored is not None and stored.lease == int(lease, 16)
    assert "option7 = changed" in str(decode(stored.value))


def test_edit_command_creates_a_missing_key(done: Done, editor: Callable[[str], str]) -> None:
    assert done("edit", "edit/new", VISUAL=editor("true")) == "not changed\n"
    done("edit", "edit/new", VISUAL=editor("printf hello > $1"))
    assert done("get", "edit/new") == "edit/new\nhello\n"


def test_edit_does_not_store_invalid_json(
    kvctl: Run, done: Done, editor: Callable[[str], str]
) -> None:
    done("put", "edit/b", '{"n": 1}')
    result = kvctl("edit", "edit/b", VISUAL=editor("printf '{' > $1"))
    assert result.code == 1
    assert "the value is not valid JSON" in result.err
    assert Path(result.err.split()[-1]).read_text() == "{"
    assert done("get", "edit/b") == 'edit/b\n{"n": 1}\n'
    done("put", "edit/b", '{"n": 1, "n": 1}')  # a value that was invalid before can be edited
    done("edit", "edit/b", VISUAL=editor("sed -i s/1/2/ $1"))


def test_edit_does_not_overwrite_a_concurrent_change(
    kvctl: Run, done: Done, editor: Callable[[str], str], server
) -> None:
    done("put", "edit/c", "old")
    other = f"{PROGRAMS}/kvctl --endpoints={server.client_url} put edit/c other && printf mine > $1"
    result = kvctl("edit", "edit/c", VISUAL=editor(other))
    assert result.code == 1
    assert "was changed by another client meanwhile" in result.err
    assert done("get", "edit/c") == "edit/c\nother\n"


@pytest.mark.parametrize("script", ["exit 1", "printf mine > $1; exit 1"])
def test_edit_command_keeps_its_temporary_file_after_an_editor_failure_only_if_it_was_changed(
    kvctl: Run, done: Done, editor: Callable[[str], str], tmp_path: Path, script: str
) -> None:
    done("put", "edit/d", "secret")
    result = kvctl("edit", "edit/d", VISUAL=editor(f"printf $1 > {tmp_path}/path; {script}"))
    path = Path((tmp_path / "path").read_text())
    assert result.code == 1
    assert path.exists() == (str(path) in result.err) == ("mine" in script)
    if path.exists():
        assert path.parent.stat().st_mode & 0o777 == 0o700
        shutil.rmtree(path.parent)


@pytest.mark.parametrize("command", [("export", "", "-o"), ("snapshot", "save")])
@pytest.mark.parametrize("create_link", [Path.symlink_to, Path.hardlink_to])
def test_output_file_is_private_and_does_not_follow_existing_links(
    done: Done, tmp_path: Path, command: tuple[str, ...], create_link: Callable[[Path, Path], None]
) -> None:
    done("put", "private", "secret")
    other, path = tmp_path / "other", tmp_path / "out"
    other.write_text("unchanged")
    create_link(path, other)
    done(*command, str(path))
    assert other.read_text() == "unchanged"
    assert path.lstat().st_mode == stat.S_IFREG | 0o600


@pytest.mark.parametrize("command", [("export", "", "-o"), ("snapshot", "save")])
def test_output_path_that_is_a_pipe_is_not_replaced(
    kvctl: Run, tmp_path: Path, command: tuple[str, ...]
) -> None:
    os.mkfifo(path := tmp_path / "pipe")
    assert "not a regular file" in kvctl(*command, str(path)).err
    assert path.is_fifo()


def test_history_command_lists_the_newest_change_first(done: Done) -> None:
    first = revision(done) + 1
    done("put", "history/a", "one")
    done("put", "history/a", "two\n")
    done("del", "history/a")
    done("put", "other", "x")
    lines = done("history", "history/a").splitlines()
    assert [line.lstrip() for line in lines[:3]] == [
        f"{first + 2}  history/a  deleted",
        f'{first + 1}  history/a  version 2, 4 B: "two\\n"',
        f'{first}  history/a  version 1, 3 B: "one"',
    ]
    assert len(done("history", "history/", "--prefix", "--limit=2").splitlines()) == 2


def test_diff_shows_what_changed_between_revisions(done: Done) -> None:
    done("put", "diff/changed", "a\nb\nc")
    done("put", "diff/gone", "x")
    done("put", "diff/same", "y")
    before = revision(done)
    done("put", "diff/changed", "a\nB\nc")
    done("del", "diff/gone")
    done("put", "diff/new", "z")
    after = revision(done)
    done("put", "diff/later", "z")
    assert done(
        "diff", "--raw", f"--from-rev={before}", f"--to-rev={after}", "diff/"
    ).splitlines() == [
        f"--- diff/changed\trevision {before}",
        f"+++ diff/changed\trevision {after}",
        "@@ -1,3 +1,3 @@",
        " a",
        "-b",
        "+B",
        " c",
        f"--- diff/gone\trevision {before}",
        "+++ /dev/null",
        "@@ -1 +0,0 @@",
        "-x",
        "--- /dev/null",
        f"+++ diff/new\trevision {after}",
        "@@ -0,0 +1 @@",
        "+z",
    ]


@pytest.mark.parametrize("value", ["owner", "permanent"])
def test_import_names_a_key_that_has_got_a_lease(done: Done, tmp_path, value: str) -> None:
    done("put", "taken/key", "permanent")
    done("export", "taken/", "-o", file := str(tmp_path / "keys"))
    lease = done("lease", "grant", "600").split()[1]
    done("put", "taken/key", value, f"--lease={lease}")
    assert f"! taken/key now has the lease {int(lease, 16):x}" in done("import", file, "--dry-run")


@pytest.mark.parametrize("command", ["undelete", "import"])
def test_key_with_a_lease_comes_back_only_on_request(kvctl: Run, done: Done, tmp_path, command):
    key, file = f"leased/{command}", str(tmp_path / "keys")
    lease = done("lease", "grant", "600").split()[1]
    done("put", key, "owner", f"--lease={lease}")
    done("export", key, "-o", file)
    words = (command, key if command == "undelete" else file, "--yes")

    def lease_after(*options: str) -> int | None:
        done("del", key)
        result = kvctl(*words, *options)
        assert (f"! {key} had the lease" in result.out) != (found_lease() == int(lease, 16))
        return found_lease()

    def found_lease() -> int | None:
        kvs = json.loads(done("get", key, "-w=json")).get("kvs")
        return kvs[0].get("lease", 0) if kvs else None

    assert lease_after() is None
    assert lease_after("--leased=attach") == int(lease, 16)
    done("lease", "revoke", lease)
    assert lease_after("--leased=attach") is None
    assert lease_after("--leased=permanent") == 0


def test_undelete_restores_deleted_keys(kvctl: Run, done: Done) -> None:
    for name in "abc":
        done("put", f"undelete/{name}", f"value {name}")
    done("del", "undelete/", "--prefix")
    done("put", "undelete/c", "new")
    assert "restored 1 key\n" in done("undelete", "undelete/a")
    assert "restored 1 key\n" in done("undelete", "undelete/", "--prefix", "--yes")
    assert done("get", "undelete/", "--prefix", "--print-value-only") == "value a\nvalue b\nnew\n"
    result = kvctl("undelete", "undelete/a")
    assert (result.code, result.err[:28]) == (1, "Error: no deleted key found\n"[:28])


def test_tree_command_prints_thousands_of_levels(done: Done) -> None:
    done("put", "deep/" * 1500, "x")
    assert len(done("tree", "deep/", "--depth=0").splitlines()) == 1501


def test_tree_command_counts_the_keys_under_each_prefix(done: Done) -> None:
    for key in ("tree/a/1", "tree/a/2", "tree/a/b/c", "tree/a", "tree/z"):
        done("put", key, "x")
    assert done("tree", "tree/", "--depth=1").splitlines() == ["tree/", "├── a/  3", "└── z"]
    assert done("tree", "tree/", "--depth=0").splitlines() == [
        "tree/",
        "├── a/  3",
        "│   ├── 1",
        "│   ├── 2",
        "│   └── b/  1",
        "│       └── c",
        "└── z",
    ]


@pytest.mark.parametrize("suffix", ["ndjson", "yaml"])
def test_exported_keys_can_be_imported(kvctl: Run, done: Done, tmp_path: Path, suffix: str) -> None:
    done("put", f"{suffix}/text", "line 1\nline 2\n")
    done("put", f"{suffix}/binary", stdin=b"\xff\0")
    done("put", f"{suffix}/same", "same")
    path = str(tmp_path / f"keys.{suffix}")
    exported = done("export", f"{suffix}/", "-o", path)
    assert exported == f"3 keys written to {path}\n"
    done("put", f"{suffix}/text", "changed")
    done("del", f"{suffix}/binary")
    preview = f"+ {suffix}/binary\n~ {suffix}/text\n1 new, 1 changed\n"
    assert done("import", path, "--dry-run") == preview
    assert done("get", f"{suffix}/text", "--print-value-only") == "changed\n"
    assert done("import", path, "--yes") == f"{preview}2 keys stored\n"
    assert done("import", path, "--yes") == "0 new, 0 changed\n"
    assert done("get", f"{suffix}/binary", "--hex", "--print-value-only") == "\\xff\\x00\n"


def test_import_rejects_a_damaged_export_file(kvctl: Run, done: Done, tmp_path: Path) -> None:
    path = tmp_path / "keys.ndjson"
    path.write_text('{"key": "damaged/a", "value": "x"}\n{"key": "damaged/b"')
    result = kvctl("import", str(path), "--yes")
    assert (result.code, result.out) == (3, "")
    assert result.err.startswith(f"Error: {path}: line 2: the file ends early")
    assert done("get", "damaged/", "--prefix") == ""


def test_top_command_prints_its_tables_once_if_stdout_is_not_a_terminal(done: Done) -> None:
    shown = done("top", "--interval=1")
    assert all(title in shown for title in ("Members", "Requests", "Most written prefixes", "m0"))


def test_doctor_checks_a_running_member(kvctl: Run) -> None:
    """The only finding allowed is a slow disk, which the test machine may have."""
    result = kvctl("doctor")
    problems = [line for line in result.out.splitlines() if line.startswith("✗")]
    assert all("p99" in line for line in problems)
    assert "✓ The cluster has a quorum." in result.out
    assert result.code == bool(problems)


def test_snapshot_save_writes_a_complete_file_or_no_file(
    kvctl: Run, done: Done, tmp_path: Path
) -> None:
    path = tmp_path / "backup.db"
    assert done("snapshot", "save", str(path)).startswith(f"Snapshot saved at {path}\n")
    assert path.stat().st_size % 512 == 32
    assert path.stat().st_mode & 0o777 == 0o600
    result = kvctl("snapshot", "save", str(tmp_path / "no" / "backup.db"))
    assert (result.code, list(tmp_path.iterdir())) == (5, [path])


def test_snapshot_save_with_several_endpoints_uses_one_that_serves_reads(
    server: ServerProcess, tmp_path: Path
) -> None:
    save = ("snapshot", "save", str(tmp_path / "backup.db"))
    failed = call("--endpoints=127.0.0.1:1,127.0.0.1:2", "--command-timeout=100ms", *save)
    assert failed.code == 5 and "name only that member" in failed.err
    assert call(f"--endpoints=127.0.0.1:1,{server.client_url}", *save).code == 0


def test_snapshot_with_a_wrong_digest_is_not_saved(
    kvctl: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages = [rpc_pb2.SnapshotResponse(blob=bytes(size)) for size in (512, 32)]
    monkeypatch.setattr(Transport, "stream", lambda *_: messages)
    result = kvctl("snapshot", "save", str(tmp_path / "backup.db"))
    assert (result.code, list(tmp_path.iterdir())) == (5, [])
    assert "digest" in result.err


def test_diff_of_a_value_with_repeated_lines_shows_only_the_changed_lines(done: Done) -> None:
    """Guards against difflib's heuristic, which reports all frequent lines as changed."""
    done("put", "repeating", "first\n" + "x\n" * 8000 + "last\n")
    before = revision(done)
    done("put", "repeating", "FIRST\n" + "x\n" * 8000 + "LAST\n")
    lines = done("diff", "--raw", f"--from-rev={before}", "repeating").splitlines()[2:]
    assert [line for line in lines if line[0] in "+-"] == ["-first", "+FIRST", "-last", "+LAST"]


def test_diff_does_not_take_a_form_feed_for_a_line_ending(done: Done) -> None:
    done("put", "form-feed", "a\nb")
    before = revision(done)
    done("put", "form-feed", "a\fb")
    assert "\n+a\\fb\n" in done("diff", "--raw", f"--from-rev={before}", "form-feed")


def test_import_of_long_keys_keeps_each_request_below_the_size_limit(done: Done) -> None:
    """Long keys count twice, because each is also in a comparison of its transaction."""
    entries = (f'{{"key": "long/{number:08000}", "value": ""}}\n' for number in range(120))
    assert done("import", "--yes", stdin="".join(entries).encode()).endswith("120 keys stored\n")
    assert done("del", "--prefix", "long/") == "120\n"


def test_output_file_survives_an_overlapping_write_that_fails(tmp_path: Path) -> None:
    path = tmp_path / "out"
    with pytest.raises(InterruptedError), ExitStack() as second:
        with atomic_write(str(path)) as first:
            first.write(b"complete")
            second.enter_context(atomic_write(str(path)))
        raise InterruptedError
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"complete"]


def test_debug_output_has_no_credentials(kvctl: Run) -> None:
    assert "s3cret" not in kvctl("--debug", "--user=u:s3cret", "get", "k").err


@pytest.mark.parametrize(
    "command", [("watch", "k"), ("make-mirror", "127.0.0.1:1"), ("elect", "-l", "e")]
)
def test_endless_command_ignores_the_command_timeout(
    kvctl: Run, monkeypatch: pytest.MonkeyPatch, command: tuple[str, ...]
) -> None:
    async def read(self: Transport, method: object, request: object, seconds: float) -> None:
        raise CommandFailed("waits" if seconds > 86_400 else "times out")

    monkeypatch.setattr(Transport, "read", read)
    monkeypatch.setattr(Mirror, "print_count", lambda self: None)
    assert "waits" in kvctl(*command).err


@pytest.mark.parametrize("value", ["a\u3000b", "a\xa0b", "a\vb", "a\x1fb\x1f"])
def test_txn_splits_only_at_the_spaces_of_etcdctl(done: Done, value: str) -> None:
    done("txn", stdin=f"\nput spaced {value}\n\n\n".encode())
    assert done("get", "spaced", "--print-value-only") == f"{value}\n"


def test_mirror_that_skips_verification_still_needs_the_destination_ca(
    kvctl: Run, tmp_path: Path
) -> None:
    flags = ("--insecure-skip-tls-verify", f"--dest-cacert={tmp_path}/ca.crt")
    assert "ca.crt: no such file" in kvctl("make-mirror", *flags, "https://127.0.0.1:1").err


def test_program_gets_inherited_descriptors() -> None:
    with open(os.devnull) as file:
        os.set_inheritable(file.fileno(), True)
        assert run_program(["cat", f"/dev/fd/{file.fileno()}"], {}) == ""


def test_watch_from_a_negative_revision_is_canceled(kvctl: Run) -> None:
    result = kvctl("watch", "k", "--rev=-1")
    assert result.code == 5 and "compacted" in result.err


def test_undelete_of_a_prefix_names_the_compaction(kvctl: Run, done: Done) -> None:
    done("put", "partly/k", "v")
    compacted = revision(done)
    done("compaction", str(compacted))
    done("del", "partly/k")
    assert "are compacted" in kvctl("undelete", "--prefix", "--yes", "partly/").err


def test_undelete_since_the_compacted_revision_warns(kvctl: Run, done: Done) -> None:
    for key in "abcd":
        done("put", f"edge/{key}", "v")
    first = revision(done) + 1
    for key in "abcd":
        done("del", f"edge/{key}")
    done("compaction", str(first))
    undelete = partial(kvctl, "undelete", "--prefix", "--yes", "edge/")
    assert "restored 1 key" in undelete(f"--since-rev={first + 3}").out
    assert "are compacted" in undelete(f"--since-rev={first}").err


def test_defrag_without_endpoints_fails() -> None:
    assert call("--endpoints=", "defrag").code == 1


def test_password_is_asked_for_once(done: Done, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = ["secret"]
    monkeypatch.setattr("click.prompt", lambda *_, **__: answers.pop())
    done("--user=u", "endpoint", "status", "--cluster")


@pytest.mark.parametrize("arguments", ["user add ada", "user passwd ada", "--user=ada get k"])
def test_password_prompt_without_input_is_an_error(arguments: str) -> None:
    command = [sys.executable, "-m", "kvserver.tools.kvctl", "--endpoints=127.0.0.1:1"]
    result = subprocess.run(
        [*command, *arguments.split()],
        input="",
        capture_output=True,
        text=True,
        start_new_session=True,  # without a terminal
        check=False,
    )
    assert result.returncode == 128
    assert result.stderr.strip().startswith("Error: no password was entered")


def test_password_prompt_without_a_terminal_reads_standard_input(server: ServerProcess) -> None:
    command = [sys.executable, "-m", "kvserver.tools.kvctl", f"--endpoints={server.client_url}"]
    result = subprocess.run(
        [*command, "user", "add", "piped"],
        input=b"secret\nsecret\n",
        capture_output=True,
        start_new_session=True,
        check=True,
    )
    assert b"User piped created" in result.stdout and not result.stderr
    assert call(f"--endpoints={server.client_url}", "user", "delete", "piped").code == 0


def test_name_of_a_member_that_has_not_started_is_answered_with_its_id(tmp_path: Path) -> None:
    with running_cluster(KEYDECK, tmp_path) as [member], member.client() as client:
        added = client.add_member(["http://127.0.0.1:1"], is_learner=True).member
        result = call(f"--endpoints={member.client_url}", "member", "remove", "m4")
    assert result.code == 128 and f"use its ID: {added.ID:x} at http://127.0.0.1:1" in result.err


def test_health_lists_the_endpoints_if_signing_in_fails() -> None:
    flags = ("--endpoints=127.0.0.1:1", "--user=u:p", "--command-timeout=0.2s", "-w=json")
    result = call(*flags, "endpoint", "health")
    assert result.code == 1
    assert [row["health"] for row in json.loads(result.out)] == [False]


def test_size_limits_may_exceed_those_of_grpc(done: Done) -> None:
    done(f"--max-recv-bytes={2**32}", f"--max-request-bytes={2**32}", "get", "k")


def test_interrupted_check_deletes_its_keys(server: ServerProcess, done: Done) -> None:
    command = [PROGRAMS / "kvctl", f"--endpoints={server.client_url}", "check", "perf"]
    with subprocess.Popen([*command, "--prefix=perf/"]) as process:
        while process.poll() is None and not done("get", "perf/", "--prefix", "--hex"):
            pass
        process.send_signal(signal.SIGINT)
    assert process.returncode == 128 + signal.SIGINT
    assert not done("get", "perf/", "--prefix", "--hex")


def test_empty_password_is_refused(kvctl: Run) -> None:
    assert "empty password" in kvctl("user", "add", "empty:").err
    assert "empty password" in kvctl("user", "add", "empty", "--interactive=false").err


def test_password_on_standard_input_is_not_cut_at_a_space(kvctl: Run) -> None:
    assert "spaces" in kvctl("user", "add", "cut", "--interactive=false", stdin=b"a b\n").err


def test_edit_leaves_an_interrupt_to_the_editor(done: Done, editor: Callable[[str], str]) -> None:
    done("edit", "interrupted", EDITOR=editor("kill -INT $PPID; echo new >$1"))
    assert done("get", "interrupted", "--print-value-only") == "new\n"


def test_defrag_waits_for_a_member_unless_a_timeout_is_given(
    server: ServerProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeouts = []
    monkeypatch.setattr(
        Client, "defragment", lambda client: timeouts.append(client._async._seconds)
    )
    call(f"--endpoints={server.client_url}", "defrag")
    call(f"--endpoints={server.client_url}", "defrag", "--command-timeout=60s")
    assert timeouts[0] > 3600 and timeouts[1] == 60


def test_defrag_with_a_user_continues_after_a_member_that_is_down(server: ServerProcess) -> None:
    result = call(f"--endpoints=127.0.0.1:1,{server.client_url}", "--user=u:p", "defrag")
    assert result.code == 1 and "Finished defragmenting" in result.out


def test_check_signs_in_again_if_its_token_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def puts(*_: object) -> Iterator[rpc_pb2.PutRequest]:
        kvctl("user", "passwd", "root", "--interactive=false", stdin=b"p")  # ends all tokens
        yield from [rpc_pb2.PutRequest(key=b"k")] * 3

    monkeypatch.setattr("kvserver.tools.kvctl.cluster.check.paced", puts)
    with running_cluster(KEYDECK, tmp_path) as [server]:
        kvctl = partial(call, f"--endpoints={server.client_url}", "--user=root:p")
        assert kvctl("user", "add", "root:p").code == kvctl("auth", "enable").code == 0
        assert "ERROR" not in kvctl("check", "perf").out
        assert '"Version" : 3' in kvctl("get", "k", "-w=fields").out


@pytest.mark.parametrize("value", [r'"^\d+"', r'"\x4"', r'"\400"', r'"\ud800"', "--help"])
def test_txn_refuses_a_value_that_it_cannot_parse(kvctl: Run, value: str) -> None:
    assert kvctl("txn", stdin=f"\nput unparsed {value}\n\n\n".encode()).code == 3
    assert kvctl("txn", stdin=f'value("k") = {value}\n\n\n\n'.encode()).code == 3


def test_history_refuses_a_range_end_with_prefix(kvctl: Run) -> None:
    assert "too many arguments" in kvctl("history", "a", "z", "--prefix").err


def test_cluster_variable_selects_all_members(server: ServerProcess) -> None:
    address = server.client_url.partition("//")[2]
    result = call("endpoint", "status", ETCDCTL_ENDPOINTS=address, ETCDCTL_CLUSTER="true")
    assert result.out.startswith(server.client_url)


def test_text_is_utf_8_in_every_locale(server: ServerProcess, done: Done) -> None:
    command = [sys.executable, "-m", "kvserver.tools.kvctl", f"--endpoints={server.client_url}"]
    ascii_only = os.environ | {"LC_ALL": "C", "PYTHONUTF8": "0"}
    subprocess.run([*command, "role", "add", "café"], env=ascii_only, check=True)
    assert "café" in done("role", "list")


def test_watch_of_an_idle_cluster_prints_progress_and_no_old_event(tmp_path: Path) -> None:
    flags = ["--watch-progress-notify-interval=100ms"]
    with running_cluster(KEYDECK, tmp_path, flags=flags) as [member]:
        endpoint = f"--endpoints={member.client_url}"
        call(endpoint, "put", "k", "old")
        command = ["timeout", "30", sys.executable, "-m", "kvserver.tools.kvctl", endpoint, "watch"]
        with subprocess.Popen(
            [*command, "k", "--progress-notify"], stdout=subprocess.PIPE
        ) as watch:
            assert watch.stdout
            line = watch.stdout.readline()
            watch.terminate()
    assert line == b"progress notify: 2\n"


@pytest.mark.parametrize("words", ["import", "export --output"])
def test_completion_offers_files(words: str) -> None:
    shell = {"COMP_WORDS": f"kvctl {words} x", "COMP_CWORD": str(len(words.split()) + 1)}
    environment = os.environ | shell | {"_KVCTL_COMPLETE": "bash_complete"}
    command = [sys.executable, "-m", "kvserver.tools.kvctl"]
    assert subprocess.check_output(command, env=environment) == b"file,x\n"


@pytest.mark.parametrize("key", ["/app", "-a b"])
def test_grant_that_leaves_a_wider_permission_fails_and_prints_the_correction(
    kvctl, done, key: str
) -> None:
    role = "narrowed"
    done("role", "add", role)
    done("role", "grant-permission", "--", role, "read", key)
    done("role", "grant-permission", "--prefix", "--", role, "readwrite", key)
    result = kvctl("role", "grant-permission", "--prefix", "--", role, "read", key)
    assert (result.code, result.out) == (1, "")
    assert not done("role", "get", role).endswith("KV Write:\n")
    for command in result.err.splitlines()[-2:]:
        done(*shlex.split(command)[1:])
    assert done("role", "get", role).endswith("KV Write:\n")
    done("role", "delete", role)
