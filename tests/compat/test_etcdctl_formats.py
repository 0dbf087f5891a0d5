"""Every command of etcdctl prints the same in every output format with Keydeck as with etcd
(spec/tools.md §1), including the errors for unsupported formats.
"""

from __future__ import annotations

import re
from pathlib import Path

import grpc
import pytest
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message

from kvserver.proto import rpc_pb2 as rpc
from tests.compat.driver import MAINTENANCE, Driver
from tests.compat.etcdctl import KVCTL, Answer, Ctl, Kvctl, Twins
from tests.support import grpc_stubs
from tests.support.members.servers import wait_for_output

pytestmark = [
    pytest.mark.parametrize("twins", ["3.7", KVCTL], indirect=True, scope="module"),
]

FORMATS = ("simple", "json", "fields", "table")
OWN = {"clusterId", "memberId", "raftTerm"}

SEEDS = (
    "put f/a 1",
    "put f/a 2",
    "put f/b \xff\x01",
    "put f/c '' ",
)
COMMANDS: tuple[tuple[str, type[Message] | None], ...] = (
    ("put f/d x", rpc.PutResponse),
    ("put f/d y --prev-kv", rpc.PutResponse),
    ("get f/ --prefix", rpc.RangeResponse),
    ("get f/a --hex", rpc.RangeResponse),
    ("get f/none", rpc.RangeResponse),
    ("get f/ --prefix --keys-only --sort-by VALUE", rpc.RangeResponse),
    ("del f/d --prev-kv", rpc.DeleteRangeResponse),
    ("lease list", rpc.LeaseLeasesResponse),
    ("lease timetolive {lease} --keys", rpc.ResponseHeader),
    ("lease timetolive 1", rpc.ResponseHeader),
    ("lease keep-alive {lease} --once", rpc.ResponseHeader),
    ("member list", rpc.MemberListResponse),
    ("alarm list", rpc.AlarmResponse),
    ("user list", rpc.AuthUserListResponse),
    ("user get someone", rpc.AuthUserGetResponse),
    ("role list", rpc.AuthRoleListResponse),
    ("role get some", rpc.AuthRoleGetResponse),
    ("get f/a --rev=99999", rpc.RangeResponse),
    ("endpoint health", None),
    ("endpoint hashkv --rev 2", None),
    ("move-leader 1", None),
    ("version", None),
)
"""Commands with the message that `-w protobuf` prints; of TTLs and renewals it prints only the
header. Keys are sorted by value, because without that, releases since 3.7 omit their leases
(spec/kv.md R11). `alarm disarm` without alarms makes etcdctl itself panic.
"""


ADD = "member add m-{form} --learner --peer-urls=http://127.0.0.1:9"
WRITE_COMMANDS = (
    "role add r-{form}",
    "role grant-permission r-{form} read a b",
    "role revoke-permission r-{form} a b",
    "user add u-{form}:pw",
    "user grant-role u-{form} r-{form}",
    "user revoke-role u-{form} r-{form}",
    "role add keydeck-deleted:u-{form}",  # or only kvctl would add it, and raise the auth revision
    "user delete u-{form}",
    "role delete r-{form}",
    "lease grant 3600",
    "lease revoke {other}",
    "lock lock-{form} true",
    "put g/{form} x",
    "compaction {revision}",
    "defrag",
    ADD,
    "member update 1234 --peer-urls=http://127.0.0.1:9",
    "member promote 1234",
    "member promote {learner}",
    "member remove {learner}",
    "member remove {learner}",
    "auth enable",
    "--user root:pw auth status",
    "--user root:pw auth disable",
    "auth disable",
)
"""Commands that change something; each is run once per format."""


@pytest.fixture(scope="module")
def seeded(twins: Twins) -> Twins:
    """Two members with initial data, shared by this module's tests. The order of the tests
    matters."""
    twins.run(*SEEDS)
    twins.capture("lease", r"lease ([0-9a-f]{16}) granted", "lease grant 3600")
    twins.run(
        "put f/l 1 --lease={lease}",
        "role add some",
        "role grant-permission some read a b",
        "role grant-permission some write --prefix p/",
        "role grant-permission some readwrite --from-key k",
        "user add someone:pw",
        "user grant-role someone some",
    )
    return twins


def test_read_commands_match_etcd_in_every_output_format(seeded: Twins) -> None:
    for command, _ in COMMANDS:
        if command == "version" and isinstance(seeded.subject, Kvctl):
            continue
        seeded.run(*(f"{command} -w {form}" for form in FORMATS))


def test_write_commands_match_etcd_in_every_output_format(seeded: Twins) -> None:
    seeded.run("user add root:pw", "role add root", "user grant-role root root")
    for revision, form in enumerate(FORMATS, 2):
        seeded.call(form=form, revision=str(revision))
        seeded.capture("other", r"lease ([0-9a-f]{16}) granted", "lease grant 3600")
        for command in WRITE_COMMANDS:
            if command is ADD:
                add_learner(seeded, form)
            else:
                seeded.run(f"{command} -w {form}")
        seeded.run(f"user passwd someone --interactive=false -w {form}", stdin=b"pw\n")


def add_learner(twins: Twins, form: str) -> None:
    """Add a learner on both sides and compare the output, ignoring the order of members (by random
    ID)."""
    received = []
    for ctl in twins.both:
        answer = ctl.run(f"{ADD} -w {form}")
        (number,) = (member.ID for member in members(ctl) if member.isLearner)
        ctl.captured["learner"] = f"{number:x}"
        ctl.names[f"{number:x}"] = ctl.names[str(number)] = "LEARNER"
        text = answer.stdout.replace(f"{number:x}", "ID").replace(str(number), "ID")
        received.append((answer.status, sorted(text.split()), sorted(answer.stderr)))
        if form == "json":
            received[-1] = (answer.status, sorted(text), sorted(answer.stderr))
    assert received[0] == received[1], received


def members(ctl: Ctl) -> list[rpc.Member]:
    with grpc.insecure_channel(ctl.server.endpoint) as channel:
        stub = grpc_stubs.ClusterStub(channel)
        return list(stub.MemberList(rpc.MemberListRequest(), timeout=60).members)


def test_status_commands_match_etcd_in_every_output_format(seeded: Twins, tmp_path: Path) -> None:
    """The output is equal except for values that each server determines itself."""
    for number, ctl in enumerate(seeded.both):
        path = tmp_path / f"{number}.db"
        assert ctl.run(f"snapshot save {path}").status == 0
        ctl.captured["path"] = str(path)
    names = ["endpoint status", "snapshot status {path}"]
    if isinstance(seeded.subject, Kvctl):
        names.pop()  # moved to etcdutl, and kvutl
    for form in FORMATS:
        for command in (f"{name} -w {form}" for name in names):
            expected, actual = (ctl.run(command) for ctl in seeded.both)
            assert shape(expected) == shape(actual), command


def shape(answer: Answer) -> tuple[int, str]:
    """Replace every number, in any base, and remove the padding of tables."""
    text = re.sub(r"\b(?=[0-9a-f]*\d)[0-9a-f.]+\b", "N", answer.stdout)
    return answer.status, re.sub(r"[-+─┌┬┐├┼┤└┴┘ ]+", " ", text)


def test_alarm_disarm_matches_etcd_in_every_output_format(seeded: Twins) -> None:
    """Two alarms are raised, for member IDs that need not exist (spec/maintenance.md case 9)."""
    for form in FORMATS:
        for ctl in seeded.both:
            driver = Driver(ctl.server.endpoint)
            for number in (77, 78):
                raised = rpc.AlarmRequest(action=1, memberID=number, alarm=rpc.NOSPACE)
                driver.do_call(MAINTENANCE + "Alarm", raised.SerializeToString())
            driver.close()
        received = [sorted(ctl.run(f"alarm disarm -w {form}").stdout) for ctl in seeded.both]
        assert received[0] == received[1], form  # in any order
        seeded.run(f"alarm list -w {form}", "put f/d 1")


def test_txn_command_matches_etcd_in_every_output_format(seeded: Twins) -> None:
    script = b'value("f/a") = "2"\n\nput f/t 1\nget f/ --prefix\ndel f/t\n\n\n'
    seeded.run(*(f"txn -w {form}" for form in FORMATS), stdin=script)


def test_protobuf_output_decodes_to_the_same_message_as_with_etcd(seeded: Twins) -> None:
    for command, message in COMMANDS:
        if message is not None:
            received = [printed(ctl, command, message) for ctl in seeded.both]
            assert received[0] == received[1], command


def printed(ctl: Ctl, command: str, message: type[Message]) -> tuple[int | None, object, str]:
    process = ctl.popen(f"{command} -w protobuf")
    stdout, stderr = process.communicate(timeout=120)
    found = MessageToDict(message.FromString(stdout)) if process.returncode == 0 else {}
    return process.returncode, normalized(found, ctl), ctl.normalize(stderr)


def normalized(value: object, ctl: Ctl) -> object:
    """Remove values that always differ."""
    if isinstance(value, dict):
        found = {
            name: normalized(inner, ctl)
            for name, inner in value.items()
            if name not in OWN and name.lower() != "ttl"
        }
        if "members" in found:  # in the order of IDs, which depend on the ports
            found["members"] = sorted(found["members"], key=repr)
        return found
    if isinstance(value, list):
        return [normalized(inner, ctl) for inner in value]
    return ctl.normalize(str(value).encode())


def test_watch_and_keep_alive_match_etcd_in_every_output_format(seeded: Twins) -> None:
    """The client itself rejects the table format."""
    revision = seeded.revision() + 1
    seeded.run("put w/one x")
    ends = {"simple": "w/one\nx\n", "json": '"CancelReason":""}\n', "fields": '"Lease" : 0\n'}
    for form, end in ends.items():
        seeded.until(f"watch w/one --rev {revision} -w {form}", end)
    for ctl in seeded.both:
        leader = ctl.popen("elect e p1")
        try:
            wait_for_output(leader, b"p1\n", 120)
            for form, value in {"simple": "p1\n", "json": "cDE=", "fields": '"p1"'}.items():
                ctl.until(f"elect -l e -w {form}", value)
        finally:
            ctl.interrupt(leader)
