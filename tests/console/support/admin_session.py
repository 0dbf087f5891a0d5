"""The admin of a running console, without a browser."""

from __future__ import annotations

import html
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager

import requests
from websockets.sync.client import ClientConnection, connect

from tests.console.support.serving import SECONDS_MAX, ServeProcess


def csrf_token(session: requests.Session) -> str:
    (token,) = (value for name, value in session.cookies.items() if "csrf" in name)
    return str(token)


class AdminSession(requests.Session):
    """Signs in to a console that was started for the first time."""

    def __init__(self, console: ServeProcess) -> None:
        super().__init__()
        self.trust_env = False  # no proxy
        self._base = console.base
        self.get(f"{self._base}/login", timeout=SECONDS_MAX)
        form = {"username": "admin", "password": console.password}
        form["csrfmiddlewaretoken"] = csrf_token(self)
        self.post(f"{self._base}/login", form, timeout=SECONDS_MAX)

    def page(self, path: str) -> str:
        """Return the HTML of one of the cluster's pages, such as `/members`."""
        url = f"{self._base}/c/local{path}"
        response = self.get(url, timeout=SECONDS_MAX, allow_redirects=False)
        assert response.status_code == 200, f"{path} has the status {response.status_code}"
        return response.text

    @contextmanager
    def watch(self, prefix: str) -> Iterator[ClientConnection]:
        """Open the watch page and its WebSocket."""
        page = self.page(f"/watch?prefix={prefix}")
        path, position = (
            html.unescape(re.findall(f'{name}="(.*?)"', page)[0])
            for name in ("ws-connect", "data-position")
        )
        with connect(
            self._base.replace("http", "ws") + path,
            additional_headers={"Cookie": "; ".join(map("=".join, self.cookies.items()))},
            origin=self._base,
            proxy=None,
            open_timeout=SECONDS_MAX,
            max_size=None,
        ) as socket:
            socket.send(json.dumps({"page": position}))
            yield socket
