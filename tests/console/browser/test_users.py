"""Users, roles and authentication in a real browser, with three members.
Real logins at every member prove the result."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect

from console.cluster_api.directory_cache import CALLS_MAX
from kvserver.client import CallFailed, Client, ClientConfig
from kvserver.errors import Code
from kvserver.proto import rpc_pb2
from tests.console.support.browser import Visit, expect_facts, expect_state, visit
from tests.console.support.serving import ServeProcess, console_for
from tests.console.support.store import CALL_SECONDS_MAX, Store
from tests.support.access.clusters import AuthAdmin
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess

pytestmark = pytest.mark.system("console")

PASSWORD = "a password, typed"


@pytest.fixture(scope="module")
def three(tmp_path_factory) -> Iterator[list[ServerProcess]]:
    directory = tmp_path_factory.mktemp("access")
    with running_cluster(KEYDECK, directory, size=3, flags=["--bcrypt-cost=4"]) as servers:
        yield servers


@pytest.fixture(scope="module")
def served(three: list[ServerProcess], tmp_path_factory) -> Iterator[ServeProcess]:
    with console_for(three, tmp_path_factory.mktemp("console")) as console:
        yield console


def client(three: list[ServerProcess], user: str | None = None, password: str = PASSWORD) -> Client:
    endpoints = tuple(server.client_endpoint for server in three)
    return Client(ClientConfig(endpoints, user=user, password=password if user else None))


@pytest.fixture(scope="module")
def served_store(three: list[ServerProcess]) -> Iterator[Store]:
    connection = client(three)
    store = Store(connection)
    for key in (b"/app/config", b"/apple", b"/pub/a"):
        store.put(key, b"v")
    yield store
    connection.close()


@pytest.fixture
def auth_admin(served_store: Store) -> AuthAdmin:
    """An admin client for a cluster without users, roles or authentication."""
    admin = AuthAdmin(served_store.client)
    admin.clear()
    return admin


def can_put(three: list[ServerProcess], user: str, key: bytes) -> bool:
    """Whether the servers allow this user to write the key, with a real login at each."""
    [is_allowed] = {can_put_at(server, user, key) for server in three}
    return is_allowed


def can_put_at(server: ServerProcess, user: str, key: bytes) -> bool:
    connection = client([server], user)
    try:
        connection.write(lambda s: s.kv.Put, rpc_pb2.PutRequest(key=key), CALL_SECONDS_MAX)
    except CallFailed as error:
        assert error.code is Code.PERMISSION_DENIED
        return False
    finally:
        connection.close()
    return True


def sidebar(page: Page, label: str) -> None:
    page.locator("nav.sidebar").get_by_role("link", name=label, exact=True).click()


def access_tab(page: Page, label: str) -> None:
    sidebar(page, "Access")
    page.locator("nav.tabs").get_by_role("link", name=label, exact=True).click()


def create_user(page: Page, name: str) -> None:
    sidebar(page, "Access")
    page.get_by_role("link", name="Create user").click()
    page.get_by_label("Name", exact=True).fill(name)
    page.get_by_label("Password", exact=True).fill(PASSWORD)
    page.get_by_label("Confirm password").fill(PASSWORD)
    page.get_by_role("button", name="Create user").click()
    expect(page.get_by_role("status")).to_contain_text(f"Created user {name}")


def test_role_created_in_the_browser_can_be_tested_and_is_enforced(
    tab: Visit,
    auth_admin: AuthAdmin,
    three: list[ServerProcess],
) -> None:
    page = tab.page
    tab.open("/c/local/users")
    expect(page.locator("main")).to_contain_text("No users yet")
    create_user(page, "root")
    page.get_by_label("Grant role").select_option("root")
    page.get_by_role("button", name="Grant role…").click()
    expect_state(page, "full-access")
    page.get_by_role("button", name="Grant role").click()
    expect(page.locator(".toasts")).to_contain_text("Granted role root")

    access_tab(page, "Roles")
    page.get_by_role("link", name="Create role").click()
    page.get_by_label("Name", exact=True).fill("app")
    page.get_by_role("button", name="Create role").click()
    page.get_by_label("Allows").select_option("readwrite")
    page.get_by_label("Key", exact=True).fill("/other")
    page.get_by_role("button", name="Preview permission").click()
    expect_facts(page, keys=0)
    page.get_by_label("Key", exact=True).fill("/app/")  # the preview follows the form
    expect_facts(page, keys=1)
    page.get_by_role("button", name="Grant permission").click()
    expect(page.locator("table.log")).to_contain_text("under /app/")

    create_user(page, "amy")
    page.get_by_label("Grant role").select_option("app")
    page.get_by_role("button", name="Grant role…").click()
    page.get_by_role("button", name="Grant role").click()
    page.get_by_role("link", name="Revoke app").click()
    dialog = page.get_by_role("dialog")
    expect(dialog.locator(".points code")).to_contain_text("/app/")
    expect(dialog.get_by_role("link", name="Cancel")).to_be_focused()
    tab.assert_accessible()
    dialog.get_by_role("link", name="Cancel").click()

    access_tab(page, "Check access")
    for key, verdict in (("/app/x", "allowed"), ("/apple", "denied")):
        page.get_by_label("User").fill("amy")
        page.get_by_label("May", exact=True).select_option("put")
        page.get_by_label("Range").select_option("key")
        page.get_by_label("Key", exact=True).fill(key)
        page.get_by_role("button", name="Check access").click()
        expect_state(page, verdict)
    expect_state(page, "nearest-missing")

    enable_by_mouse(tab)
    assert (can_put(three, "amy", b"/app/x"), can_put(three, "amy", b"/apple")) == (True, False)
    sidebar(page, "Keys")  # the connection signs in with its own user
    expect(page.locator("main")).to_contain_text("keys")
    sidebar(page, "Access")
    page.get_by_role("link", name="Disable authentication…").click()
    expect(page.get_by_role("link", name="Cancel")).to_be_focused()
    page.get_by_label("Reason").fill("the exercise is over")
    page.get_by_role("button", name="Disable authentication").click()
    expect_state(page, "auth-off")


def test_page_dialog_and_preview_name_the_last_of_many_users_without_a_click(
    tab: Visit, auth_admin: AuthAdmin
) -> None:
    page = tab.page
    auth_admin.role("vault", (0, b"/secrets/", b"/secrets0"))
    for number in range(CALLS_MAX):
        auth_admin.client.add_user(f"app-{number}", None)
    auth_admin.user("zoe", "vault")
    tab.open("/c/local/role?name=vault")
    expect(page.locator("#holders a")).to_have_text(["zoe"])

    auth_admin.user("zora", "vault")
    page.get_by_role("link", name="Revoke read").click()
    expect(page.get_by_role("dialog")).to_contain_text("2 users: zoe, zora")
    expect(page.get_by_role("dialog").get_by_role("link", name="Cancel")).to_be_focused()

    auth_admin.user("zuri", "vault")
    tab.open("/c/local/roles/team?name=vault&kind=read")
    page.get_by_label("Prefix").fill("/more/")
    expect(page.locator("[data-state=other-users]")).to_contain_text("zoe, zora, zuri")


def enable_by_mouse(tab: Visit) -> None:
    page = tab.page
    sidebar(page, "Access")
    page.get_by_role("link", name="Enable authentication…").click()
    page.get_by_label("Reason").fill("only who is known")
    page.get_by_role("button", name="Enable authentication").click()
    expect_state(page, "auth-on")


def test_personal_etcd_sign_in_limits_pages_to_the_users_permissions(
    chromium: Browser,
    auth_admin: AuthAdmin,
    served: ServeProcess,
    three: list[ServerProcess],
    signed_in,
) -> None:
    auth_admin.role("reader", (0, b"/pub/", b"/pub0"))
    auth_admin.user("rita", "reader", password=PASSWORD)
    auth_admin.user("root", "root", password=PASSWORD)
    enabled = rpc_pb2.AuthEnableRequest()
    auth_admin.client.write(lambda s: s.auth.AuthEnable, enabled, CALL_SECONDS_MAX)
    try:
        with visit(chromium, served.base, storage_state=signed_in) as tab:
            as_rita(tab, three)
            tab.ignore_errors("status of 40[13] ")
            tab.assert_no_errors()
    finally:
        root = client(three, "root")
        disabled = rpc_pb2.AuthDisableRequest()
        root.write(lambda s: s.auth.AuthDisable, disabled, CALL_SECONDS_MAX)
        root.close()


def as_rita(tab: Visit, three: list[ServerProcess]) -> None:
    page = tab.page
    tab.open("/clusters/new")
    page.get_by_label("Name", exact=True).fill("ours")
    page.get_by_label("Endpoints").fill(" ".join(server.client_url for server in three))
    page.get_by_text("etcd credentials").click()
    page.get_by_label("Ask each person for their own etcd user").check()
    page.get_by_role("button", name="Add cluster").click()
    expect(page.locator("input#user")).to_be_focused()
    tab.assert_accessible_in_all_layouts()
    page.get_by_label("etcd user").fill("rita")
    page.get_by_label("Password").fill("wrong")
    page.get_by_role("button", name="Sign in to etcd").click()
    expect(page.locator("main [role=alert]")).to_contain_text("invalid user ID or password")
    page.get_by_label("Password", exact=True).fill(PASSWORD)
    page.keyboard.press("Enter")
    expect(page).to_have_url(re.compile("/c/ours$"))
    expect(page.locator("[data-live='on']")).to_be_visible()  # the socket uses rita too
    sidebar(page, "Keys")
    expect(page.locator("[data-state=own-ranges]")).to_contain_text("under /pub/")
    expect(page.locator("#tree")).not_to_contain_text("permission denied")
    tab.assert_accessible()
    sidebar(page, "Watch")
    expect(page.locator("#watch-chips")).to_have_text("live")
    with client(three, "root") as root:
        root.put("/private", "v")
        root.put("/pub/live", "v")
    newest = page.locator("#watch-rows > li").first
    expect(newest).to_contain_text("/pub/live")
    hide = newest.get_by_role("link", name="Hide key")
    expect(hide).to_have_attribute(
        "href", re.compile(r"/c/ours/watch\?from=\d+&hide=/pub/live$")
    )  # still all keys
    sidebar(page, "Access")
    expect(page.locator(".reach")).to_contain_text("under /pub/")
    tab.assert_accessible()
    page.get_by_role("button", name="Sign out of ours").click()
    expect(page.locator("input#user")).to_be_focused()
    tab.open("/c/ours/keys")
    expect(page.locator("input#user")).to_be_focused()


PAGES = [
    "/users",
    "/user?name=amy",
    "/roles",
    "/role?name=app",
    "/role/grant?name=app&kind=readwrite&shape=prefix&key=/orders",
    "/role/grant?name=app&kind=readwrite&shape=range&key=b&end=a",
    "/roles/team?name=app&kind=read&key=/orders&users=amy,bea",
    "/auth/enable",
    "/role/delete?name=app",
    "/permissions?user=amy&verb=put&shape=prefix&key=/app/&prev=on",
    "/permissions?shape=prefix&key=/app/",
    "/permissions",
]


def test_pages_with_results_and_long_names_are_accessible(
    tab: Visit, auth_admin: AuthAdmin
) -> None:
    grants = ((2, b"/app/", b"/app0"), (0, b"/app/config", b""), (0, b"/shared", b"/sharee"))
    auth_admin.role("app", *grants, (1, b"\xff\x00", b"\xff" * 40))
    auth_admin.role("audit", (0, b"\x00", b"\x00"))
    auth_admin.role("root")
    auth_admin.role("a-role-of-a-very-long-name-that-somebody-made-by-a-script-" * 3)
    auth_admin.user("root", "root")
    auth_admin.user("amy", "app")
    auth_admin.user("<script>document.title='owned'</script>" + "long-name-" * 12, "audit", "app")
    for path in PAGES:
        tab.open("/c/local" + path)
        tab.assert_accessible_in_all_layouts()
        assert tab.page.title() != "owned"
    tab.ignore_errors("status of 422 ")  # the invalid range
