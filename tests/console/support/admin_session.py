"""The admin of a running console, without a browser."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urljoin

import requests
from websockets.sync.client import ClientConnection, connect

from tests.console.support.pages import select, texts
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

    def page(self, path: str, headers: dict[str, str] | None = None) -> str:
        """Return the HTML of one of the cluster's pages, such as `/members`."""
        url = f"{self._base}/c/local{path}"
        response = self.get(url, headers=headers, timeout=SECONDS_MAX, allow_redirects=False)
        assert response.status_code == 200, f"{path} has the status {response.status_code}"
        return response.text

    def submit(self, path: str, **entered: str) -> str:
        """Open one of the cluster's pages, and send its first form that posts, with its hidden
        fields and the `entered` ones. Return the path of the page that follows."""
        form = select(self.page(path), "main form[method=post]")[0]
        fields = {each["name"]: each.get("value", "") for each in select(form, "[type=hidden]")}
        url = urljoin(f"{self._base}/c/local{path}", form.get("action", ""))
        response = self.post(url, fields | entered, timeout=SECONDS_MAX)
        assert response.history, f"{path} has refused the form: {texts(response.text, '.error')}"
        return response.url.removeprefix(f"{self._base}/c/local")

    def socket(self, page: str) -> ClientConnection:
        """Open the WebSocket of a page, given as HTML."""
        [element] = select(page, "[ws-connect]")
        return connect(
            self._base.replace("http", "ws") + element["ws-connect"],
            additional_headers={"Cookie": "; ".join(map("=".join, self.cookies.items()))},
            origin=self._base,
            proxy=None,
            open_timeout=SECONDS_MAX,
            max_size=None,
        )

    @contextmanager
    def watch(self, prefix: str) -> Iterator[ClientConnection]:
        """Open the watch page and its WebSocket."""
        page = self.page(f"/watch?prefix={prefix}")
        position = select(page, "[data-position]")[0]["data-position"]
        with self.socket(page) as socket:
            socket.send(json.dumps({"page": position}))
            yield socket
