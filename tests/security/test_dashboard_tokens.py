"""The dashboard of a secure node in a real Chromium: signing in and out, and permissions."""

import re
from collections.abc import Iterator
from uuid import uuid4

import pytest
from playwright.sync_api import BrowserContext, Locator, Page, expect

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster
from tests.support import secure_cluster
from tests.support.browser import CHROMIUM, running_browser
from tests.support.cluster_processes import make_cluster
from tests.support.local_clusters import stop
from tests.support.tables import New, new_code
from tests.support.waiting import WAIT_S, wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.longest,
    pytest.mark.skipif(CHROMIUM is None, reason="there is no chromium on PATH"),
]

expect.set_options(timeout=1_000 * WAIT_S)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    cluster = make_cluster(tmp_path_factory.mktemp("secure"), 1)
    try:
        secure_cluster.start(cluster, tls=True)
        yield cluster
    finally:
        stop(cluster)


@pytest.fixture(scope="module")
def db(cluster: LocalCluster) -> Iterator[kvstore.Client]:
    with kvstore.connect(cluster.url, timeout=WAIT_S) as client:
        client.put_many({"secret:pay": "secret value", "shop:1": "tea", "shop:own:1": "milk"})
        yield client


@pytest.fixture(scope="module")
def window() -> Iterator[BrowserContext]:
    with running_browser() as browser:
        context = browser.new_context(ignore_https_errors=True)
        context.set_default_timeout(1_000 * WAIT_S)
        yield context


@pytest.fixture
def page(window: BrowserContext, cluster: LocalCluster, db: kvstore.Client) -> Iterator[Page]:
    page = window.new_page()
    errors: list[str] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.goto(f"https://127.0.0.1:{cluster.nodes[0].http_port}/")
    yield page
    page.close()
    assert not errors


def button(page: Page, name: str) -> Locator:
    return page.get_by_role("button", name=name, exact=True)


def sign_in(page: Page, cluster: LocalCluster, *rights: str) -> str:
    """Create a token, sign in with it, and return its name."""
    name = f"user-{uuid4().hex[:8]}"
    token = secure_cluster.run("tokens", "create", name, *rights, "--url", cluster.url)
    page.locator("#token").fill(token.strip())
    button(page, "Sign in").click()
    expect(page.locator("#ring")).to_be_visible()
    return name


def open_key(page: Page, key: str) -> None:
    page.get_by_label("Keys that begin with").fill(key)
    expect(page.locator("#keys")).not_to_have_attribute("aria-busy", "true")
    button(page, key).click()
    expect(page.locator("#value h3")).to_have_text(key)


def assert_no_secret(page: Page) -> None:
    """Check the address, all elements even if they are hidden, and all fields."""
    fields = page.locator("input, textarea").evaluate_all("(all) => all.map((one) => one.value)")
    assert "secret" not in f"{page.url} {page.content()} {fields}"


@pytest.mark.parametrize("ending", ["revoke", "sign out"])
def test_nothing_of_the_previous_token_stays(
    page: Page, cluster: LocalCluster, db: kvstore.Client, ending: str
) -> None:
    admin = sign_in(page, cluster, "--admin")
    button(page, "secret:").click()
    open_key(page, "secret:pay")
    page.get_by_placeholder("any prefix").fill("secret:")
    button(page, "Measure sizes").click()
    expect(page.locator("#sizes")).to_contain_text("secret:pay")
    button(page, "Show load").click()
    load = page.locator("#load")
    wait_for(lambda: db.get("secret:pay") and "secret:pay" in load.inner_text(), "a bar")
    if ending == "revoke":
        secure_cluster.run("tokens", "revoke", admin, "--url", cluster.url)
        expect(page.locator("#sign-in-error")).to_contain_text("token")
    else:
        button(page, "Sign out").click()
    expect(button(page, "Sign in")).to_be_visible()
    assert_no_secret(page)
    assert page.evaluate("sessionStorage.length") == 0
    page.go_back()
    page.wait_for_function("() => !location.hash")
    page.go_forward()

    shop = sign_in(page, cluster, "--read", "shop:")
    expect(page.locator("header")).to_contain_text(f"Token: {shop}")
    expect(page.locator("#keys li > button")).to_have_text(["shop:"])
    assert_no_secret(page)
    page.go_back()
    page.wait_for_function("() => !location.hash")
    assert_no_secret(page)


def test_unsaved_text_can_be_copied_until_the_next_sign_in(
    page: Page, cluster: LocalCluster
) -> None:
    admin = sign_in(page, cluster, "--admin")
    open_key(page, "secret:pay")
    button(page, "Edit").click()
    page.locator("#value textarea").fill("secret draft")
    page.once("dialog", lambda dialog: dialog.dismiss())
    button(page, "Sign out").click()
    expect(page.locator("#value textarea")).to_have_value("secret draft")
    # Without a handler, Playwright would accept the browser's own question before a reload.
    page.on("dialog", lambda asked: asked.accept() if asked.type == "confirm" else asked.dismiss())
    secure_cluster.run("tokens", "revoke", admin, "--url", cluster.url)
    expect(page.get_by_label("Your unsaved text")).to_have_value("secret draft")
    sign_in(page, cluster, "--read", "shop:", "--write", "shop:")
    assert_no_secret(page)
    button(page, "New key").click()
    page.locator("#value textarea").fill("draft")
    button(page, "Sign out").click()
    expect(button(page, "Sign in")).to_be_visible()


def test_a_link_survives_a_mistyped_token(page: Page, cluster: LocalCluster) -> None:
    page.goto(f"{page.url}#key=shop:1")
    page.locator("#token").fill("wrong.token")
    button(page, "Sign in").click()
    expect(page.locator("#sign-in-error")).to_contain_text("token")
    sign_in(page, cluster, "--read", "shop:")
    expect(page.locator("#value pre")).to_have_text("tea")


def test_only_permitted_changes_are_offered(
    page: Page, cluster: LocalCluster, db: kvstore.Client
) -> None:
    changing = page.get_by_role("button", name=re.compile(r"^(Edit|Delete|Change|Replace|New key)"))
    sign_in(page, cluster, "--read-all")
    open_key(page, "shop:1")
    expect(changing).to_have_count(0)
    expect(button(page, "Show load")).to_be_hidden()
    with page.expect_download() as download:
        button(page, "Download").click()
    assert download.value.path().read_bytes() == b"tea"
    button(page, "Sign out").click()

    sign_in(page, cluster, "--read", "shop:", "--write", "shop:own:")
    button(page, "New key").click()
    page.get_by_label("Name of the new key").fill("shop:2")
    expect(page.locator("#value")).to_contain_text("may not write")
    page.get_by_label("Name of the new key").fill("shop:own:2")
    page.locator("#value textarea").fill("honey")
    button(page, "Save").click()
    expect(page.locator("#value")).to_contain_text("Saved.")
    assert db.get("shop:own:2") == "honey"
    button(page, "Delete").click()
    button(page, "Delete shop:own:2").click()
    expect(page.locator("#value")).to_contain_text("is deleted.")
    open_key(page, "shop:1")
    expect(page.locator("#value")).to_contain_text("may not write")
    expect(changing).to_have_text(["New key"])


def test_a_table_is_recognised_without_the_right_to_read_its_definition(
    page: Page, cluster: LocalCluster, db: kvstore.Client
) -> None:
    users = new_code(db)
    users.build()
    users.put(New(1, "a", "Rome"))
    ((key, _),) = db.scan("user:")
    sign_in(page, cluster, "--read", "user:", "--write", "user:")
    open_key(page, key)
    expect(page.locator("#value")).to_contain_text(f"kvstore put {key} --json")
    expect(button(page, "Edit")).to_have_count(0)
