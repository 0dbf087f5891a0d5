from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.rpc.member import RpcClient
from tests.support.members.servers import keydeck_server, running


@pytest.fixture(scope="module")
def rpc_client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RpcClient]:
    """A client of one member that the module's tests share; each test uses different keys."""
    with running(keydeck_server(tmp_path_factory.mktemp("member") / "data")) as server:
        rpc_client = RpcClient(server)
        yield rpc_client
        rpc_client.channel.close()
