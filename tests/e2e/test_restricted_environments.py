"""The server and `manage.py serve` in restricted containers and on restricted volumes."""

from __future__ import annotations

import re

import pytest

from tests.support.members.servers import STOPPED
from tests.support.programs.restricted import Restriction, restricted

pytestmark = pytest.mark.system("host")


WITHOUT_IPV6 = """echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6
    printf '127.0.0.1 localhost\\n::1 localhost\\n' > $BASE/hosts
    mount --bind $BASE/hosts /etc/hosts"""
READ_ONLY = """cut -d' ' -f5 /proc/self/mountinfo | grep -vE "^(/proc|/sys|/dev|$VOLUME)" |
        while read -r point; do mount -o remount,ro,bind "$point" || true; done
    for directory in / /tmp /var/tmp; do test ! -w "$directory"; done"""
RESTRICTIONS = {
    "no_ipv6": Restriction(WITHOUT_IPV6),
    "read_only_root": Restriction(READ_ONLY),
    "volume_of_another_user_with_fs_group": Restriction(
        volume="mode=2775,uid=0,gid=1001",
        user=["setpriv", "--reuid=1001", "--regid=1001", "--clear-groups"],
    ),
    "user_without_name_and_home": Restriction(
        volume="mode=775,uid=0,gid=0",
        user=["setpriv", "--reuid=12345", "--regid=0", "--clear-groups", "env", "-i"],
    ),
    "volume_of_100_mb": Restriction(volume="mode=755,size=100m"),
}
ALL_AT_ONCE = Restriction(
    f"{WITHOUT_IPV6}\n{READ_ONLY}",
    volume="mode=2775,uid=0,gid=1001,size=100m",
    user=["setpriv", "--reuid=12345", "--regid=1001", "--clear-groups", "env", "-i"],
)


@pytest.mark.parametrize("name", RESTRICTIONS)
def test_server_serves_and_stops_in_restricted_environment(name: str) -> None:
    with restricted(RESTRICTIONS[name], ["-m", "kvserver", "--data-dir=$VOLUME"]) as server:
        server.wait_for("ready to serve client requests")
        status, body = server.ask("http://127.0.0.1:2379/health")
        assert status == 200 and '"health":"true"' in body
        assert server.stop() == STOPPED, server.output()


def test_console_serves_and_stops_in_restricted_environment() -> None:
    with restricted(ALL_AT_ONCE, ["manage.py", "serve", "--data-dir=$VOLUME"]) as console:
        console.wait_for("Ctrl-C stops it.")
        assert console.ask("http://127.0.0.1:8000/static/pages/users.css")[0] == 200
        assert console.ask("http://127.0.0.1:2379/health")[0] == 200
        password = re.search(r"with the password\s+(\S+)", console.output())
        assert password
        # A body of this size is stored in a temporary file. It lacks a CSRF token.
        assert console.ask("http://127.0.0.1:8000/", 1_000_000, password[1])[0] == 403
        assert console.stop() == 0, console.output()
