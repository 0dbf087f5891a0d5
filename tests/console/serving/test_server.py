"""The limits and headers of the real web server."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import requests

from tests.console.support.serving import SECONDS_MAX, ServeProcess

pytestmark = pytest.mark.integration

MIB = 2**20


@pytest.fixture(scope="module")
def served(tmp_path_factory) -> Iterator[ServeProcess]:
    process = ServeProcess(
        tmp_path_factory.mktemp("server") / "data",
        flags=["--no-member", "--endpoints=http://127.0.0.1:1"],
        environment={"KEYDECK_HTTPS": "1", "KEYDECK_BEHIND_PROXY": "1"},
    )
    process.start()
    yield process
    process.stop()
    assert "Warning" not in process.output()


def request(
    served: ServeProcess, path: str, body: Any = None, headers: dict[str, str] | None = None
) -> requests.Response:
    return requests.request(
        "POST" if body else "GET",
        served.base + path,
        data=body,
        headers={"X-Forwarded-Proto": "https", **(headers or {})},
        allow_redirects=False,
        timeout=SECONDS_MAX,
    )


def test_body_above_the_limit_gets_status_413(served: ServeProcess) -> None:
    assert request(served, "/login", bytes(16 * MIB)).status_code != 413
    response = request(served, "/login", bytes(16 * MIB + 1))
    assert response.status_code == 413
    assert "16 MiB" in response.text


def test_chunked_body_above_the_limit_is_not_kept(served: ServeProcess) -> None:
    before = served.console_peak_bytes()
    assert request(served, "/login", (bytes(MIB) for _ in range(200))).status_code == 413
    assert served.console_peak_bytes() - before < 100 * MIB


def test_large_form_of_an_anonymous_visitor_is_not_decoded(served: ServeProcess) -> None:
    assert request(served, "/login", {"username": "é" * 100}).status_code == 403  # no CSRF token
    assert request(served, "/login", {"username": "é" * 100_000}).status_code == 401


def test_long_url_may_be_repeated_in_headers(served: ServeProcess) -> None:
    path = "/login?key=" + "k" * 16_000
    headers = {"Referer": path, "HX-Current-URL": path}
    assert request(served, path, headers=headers).status_code == 200


def test_url_above_the_limit_gets_status_414(served: ServeProcess) -> None:
    assert request(served, "/login?key=" + "k" * 17_000).status_code == 414


def test_client_cannot_set_the_root_path(served: ServeProcess) -> None:
    response = request(served, "/audit", headers={"Daphne-Root-Path": "https://other.example"})
    assert response.headers["Location"] == "/login?next=/audit"


def test_hsts_applies_only_to_the_host_of_the_console(served: ServeProcess) -> None:
    assert request(served, "/login").headers["Strict-Transport-Security"] == "max-age=31536000"


def test_static_file_is_compressed_and_cached(served: ServeProcess) -> None:
    headers = request(served, "/static/console.css?v=1").headers
    assert headers["Content-Encoding"] == "gzip"
    assert "immutable" in headers["Cache-Control"]
