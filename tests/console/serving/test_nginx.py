"""The console behind nginx: as the guide configures it, and with the usual mistakes."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import requests
from playwright.sync_api import Browser, expect

from tests.console.support.browser import Visit, expect_state, visit
from tests.console.support.nginx import guide_location, guide_settings, running_nginx
from tests.console.support.pages import states, text_of
from tests.console.support.serving import ServeProcess
from tests.support.members.servers import ServerProcess

pytestmark = pytest.mark.system("host")


LOCATION = guide_location()
ROOT_LOCATION = LOCATION.replace("/keydeck/", "/")
URLS = """() => [...document.querySelectorAll("*")].flatMap(element => [...element.attributes])
    .filter(each => /^(href|src|action|formaction|hx-get|hx-post|ws-connect)$/.test(each.name))
    .map(each => each.value).filter(url => url.startsWith("/"))"""


def serving(
    server: ServerProcess, directory: Path, settings: dict[str, str]
) -> Iterator[ServeProcess]:
    flags = ["--no-member", f"--endpoints={server.client_url}"]
    console = ServeProcess(directory / "data", flags=flags, environment=settings)
    console.start()
    yield console
    console.stop()


@pytest.fixture(scope="module")
def under_path(server: ServerProcess, tmp_path_factory) -> Iterator[ServeProcess]:
    yield from serving(server, tmp_path_factory.mktemp("path"), guide_settings())


@pytest.fixture(scope="module")
def at_root(server: ServerProcess, tmp_path_factory) -> Iterator[ServeProcess]:
    yield from serving(server, tmp_path_factory.mktemp("root"), {})


def submit_sign_in(at: Visit, console: ServeProcess, path: str = "/") -> None:
    at.open(path)
    at.page.locator("#username").fill("admin")
    at.page.locator("#password").fill(console.password or "")
    at.page.locator("#password").press("Enter")


def expect_live(at: Visit) -> None:
    expect(at.page.locator("[data-live=on]").first).to_be_visible()


def test_guide_configuration_serves_everything_under_the_sub_path(
    under_path: ServeProcess, chromium: Browser, store, prefix: bytes, tmp_path: Path
) -> None:
    key = f"{prefix.decode()}folder/greeting"
    store.put(key.encode(), b"hello")
    with (
        running_nginx(tmp_path, LOCATION, under_path.console_port) as (_, origin),
        visit(chromium, f"{origin}/keydeck", ignore_https_errors=True) as at,
    ):
        page, requested = at.page, []
        page.on("request", lambda request: requested.append(request.url))
        submit_sign_in(at, under_path, "")
        expect_live(at)
        sections = page.locator("nav.sidebar a").evaluate_all("all => all.map(a => a.href)")
        assert len(sections) > 5
        for url in [*sections, f"{at.base}/c/local/key?key={key}"]:
            assert page.goto(url).ok, url
            assert [url for url in page.evaluate(URLS) if not url.startswith("/keydeck/")] == []

        store.put(key.encode(), b"changed by another client")
        expect(page.locator("main")).to_contain_text("changed by another client")
        at.press("Control+k")
        page.keyboard.type(prefix.decode())
        expect(page.locator("dialog[open]")).to_contain_text("folder")
        at.open(f"/c/local/watch?prefix={prefix.decode()}")
        expect_live(at)
        store.put(prefix + b"watched", b"1")
        expect(page.locator("#watch-rows")).to_contain_text("watched")

        page.locator("form[data-no-reload] [value=dark]").dispatch_event("click")
        under_path.wait_until(lambda: "dark" in {one["value"] for one in page.context.cookies()})
        assert all(one["path"].startswith("/keydeck") for one in page.context.cookies())
        assert [url for url in requested if not url.startswith((at.base, "data:"))] == []
        at.assert_no_errors()


def test_proxy_may_strip_the_sub_path(
    under_path: ServeProcess, chromium: Browser, tmp_path
) -> None:
    location = LOCATION.replace(":8000", ":8000/")
    with (
        running_nginx(tmp_path, location, under_path.console_port) as (_, origin),
        visit(chromium, f"{origin}/keydeck", ignore_https_errors=True) as at,
    ):
        submit_sign_in(at, under_path, "/login?next=/another-application")
        expect_live(at)
        assert at.page.request.get(f"{at.base}/healthz").json()["status"] == "ok"
        at.assert_no_errors()


def test_guide_configuration_works_at_the_root(at_root: ServeProcess, chromium, tmp_path) -> None:
    with (
        running_nginx(tmp_path, ROOT_LOCATION, at_root.console_port) as (origin, _),
        visit(chromium, origin) as at,
    ):
        submit_sign_in(at, at_root)
        expect_live(at)
        at.assert_no_errors()


@pytest.mark.parametrize(
    ("omitted", "is_https", "state", "remedy"),
    [
        ("Host", False, "setup-origin", "KEYDECK_TRUSTED_ORIGINS"),
        ("X-Forwarded-Proto", True, "setup-https", "KEYDECK_BEHIND_PROXY"),
        ("Upgrade", False, "no-websockets", "Upgrade"),
    ],
)
def test_missing_header_is_explained(
    at_root: ServeProcess, chromium, tmp_path, omitted: str, is_https: bool, state: str, remedy: str
) -> None:
    location = re.sub(f"proxy_set_header {omitted} .*", "", ROOT_LOCATION)
    with (
        running_nginx(tmp_path, location, at_root.console_port) as origins,
        visit(chromium, origins[is_https], ignore_https_errors=True) as at,
    ):
        submit_sign_in(at, at_root)
        expect_state(at.page, state)
        expect(at.page.locator(f"[data-state={state}]")).to_contain_text(remedy)
        at.assert_accessible_in_all_layouts()


@pytest.mark.parametrize(
    ("headers", "state", "remedy"),
    [
        ({"Host": "ops.example.com"}, "setup-host", "KEYDECK_ALLOWED_HOSTS"),
        ({"X-Forwarded-Prefix": "/keydeck"}, "setup-base-path", "KEYDECK_BASE_PATH"),
        ({"Sec-WebSocket-Key": "a"}, "setup-upgrade", "Upgrade"),
    ],
)
def test_missing_setting_is_named(at_root: ServeProcess, tmp_path, headers, state, remedy) -> None:
    with running_nginx(tmp_path, ROOT_LOCATION, at_root.console_port) as (origin, _):
        page = requests.get(origin, headers=headers, timeout=60).text
    assert states(page) == [state]
    assert remedy in text_of(page, "#error-page")


def test_guide_configuration_limits_bodies_and_allows_long_keys(
    at_root: ServeProcess, tmp_path
) -> None:
    with running_nginx(tmp_path, ROOT_LOCATION, at_root.console_port) as (origin, _):
        assert requests.get(f"{origin}/c/local/key?key={'k' * 12_000}", timeout=60).ok
        response = requests.post(f"{origin}/login", bytes(17 * 2**20), timeout=60)
        assert response.status_code == 413 and "nginx" in response.text
