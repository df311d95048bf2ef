"""The dashboard of `kvstore up` in a real Chromium."""

import json
import re
import struct
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from urllib.parse import quote
from uuid import uuid4

import pytest
from axe_playwright_python.sync_playwright import Axe
from msgpack import ExtType
from playwright.sync_api import BrowserContext, Dialog, Locator, Page, Route, expect

import kvstore
from kvstore.client.core import Unsettled
from kvstore.cluster.operations import Code, Failed
from kvstore.http.problems import failure
from kvstore.node.status.history import START_GRACE_MS
from tests.support.browser import CHROMIUM, running_browser
from tests.support.local_up import Up, up
from tests.support.secure_cluster import run
from tests.support.tables import New, assert_indexes_match, new_code
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.longest,
    pytest.mark.skipif(CHROMIUM is None, reason="there is no chromium on PATH"),
]
ARRAY = {"dtype": "<f4", "shape": [2, 4], "data": struct.pack("<8f", 0.1, *range(1, 8))}
"""The stored form of a NumPy array."""
EVIL = "<img src=x onerror=document.title='run'>"
TIMEOUT_MS = 60_000
HAS_BROKEN_WORD = r"""({ firstChild: text }) => [...text.data.matchAll(/\S+/g)].some((word) => {
  const range = new Range();
  range.setStart(text, word.index);
  range.setEnd(text, word.index + word[0].length);
  return range.getClientRects().length > 1;
})"""

expect.set_options(timeout=TIMEOUT_MS)

under_load = pytest.mark.parametrize("local", ["--load"], indirect=True, ids=["under load"])
"""For tests that need the steady load or its part of the page. It costs much CPU time."""


@pytest.fixture(scope="module")
def window() -> Iterator[BrowserContext]:
    """Each test opens a tab here, which is cheaper than a window. The page stores data per tab."""
    with running_browser() as browser:
        context = browser.new_context()
        context.set_default_timeout(TIMEOUT_MS)
        context.new_page()  # keeps the window open
        yield context


@pytest.fixture(scope="module")
def local(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Up]:
    options = getattr(request, "param", "").split()
    with up(tmp_path_factory.mktemp("up") / "var", *options) as running:
        running.wait_for("Try these")
        put(running, "any", 1)  # so that the list of keys is never empty
        yield running


@pytest.fixture
def page(window: BrowserContext, local: Up) -> Iterator[Page]:
    with new_tab(window, local) as page:
        yield page


@pytest.fixture(scope="module")
def timed_window(window: BrowserContext) -> BrowserContext:
    """A window whose clock the tests can advance. All its tabs share that clock."""
    assert window.browser is not None
    context = window.browser.new_context()
    context.set_default_timeout(TIMEOUT_MS)
    context.clock.install()
    return context


@pytest.fixture
def timed_page(timed_window: BrowserContext, local: Up) -> Iterator[Page]:
    timed_window.clock.set_system_time(time.time())
    with new_tab(timed_window, local) as page:
        yield page


@pytest.fixture(scope="module")
def db(local: Up) -> Iterator[kvstore.Client]:
    with kvstore.connect(local.url, timeout=60) as client:
        yield client


@contextmanager
def new_tab(window: BrowserContext, local: Up) -> Iterator[Page]:
    page = window.new_page()
    errors: list[str] = []
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.goto(local.page)
    expect(page.locator("#ring")).to_be_visible()  # until then, elements cannot take the focus
    yield page
    page.close()
    assert not errors


def put(local: Up, key: str | bytes, value: object, query: str = "") -> None:
    url = f"{local.page}v1/kv/{quote(key, safe='')}{query}"
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(url, json.dumps(value).encode(), headers, method="PUT")
    urllib.request.urlopen(request, timeout=60).close()


def stored(local: Up, key: str) -> bytes:
    with urllib.request.urlopen(f"{local.page}v1/kv/{quote(key, safe='')}", timeout=60) as answer:
        content: bytes = answer.read()
    return content


def search(page: Page, prefix: str) -> None:
    """Type a prefix and wait for its keys, so that no row is replaced during a click."""
    page.get_by_label("Keys that begin with").fill(prefix)
    expect(page.locator("#keys")).not_to_have_attribute("aria-busy", "true")


def open_key(page: Page, key: str) -> None:
    search(page, key)
    page.locator("#keys").get_by_role("button", name=key, exact=True).click()
    expect(page.locator("#value h3")).to_have_text(key)


def change(page: Page, old: str, new: str) -> None:
    """Replace a word in the open value, and save it."""
    page.get_by_role("button", name="Edit").click()
    area = page.locator("#value textarea")
    area.fill(area.input_value().replace(old, new))
    page.get_by_role("button", name="Save").click()
    expect(page.locator("#value")).to_contain_text("Saved.")


def button(page: Page, name: str) -> Locator:
    return page.get_by_role("button", name=name, exact=True)


def choose_file(page: Page, name: str, content: bytes, mime_type: str) -> None:
    file = {"name": name, "mimeType": mime_type, "buffer": content}
    page.locator("#value input[type=file]").set_input_files([file])


def answer_next(page: Page, *, agree: bool) -> list[str]:
    """Answer the page's next question. The result holds the question once it has been asked."""
    asked: list[str] = []

    def answer(dialog: Dialog) -> None:
        asked.append(dialog.message)
        dialog.accept() if agree else dialog.dismiss()

    page.once("dialog", answer)
    return asked


def hold(page: Page, url: str) -> list[Route]:
    """Keep the next request to a URL from the node, until the test lets it continue."""
    held: list[Route] = []
    page.route(url, lambda route: held.append(route), times=1)
    return held


def until(page: Page, condition: Callable[[], object], what: str) -> None:
    """Wait for a condition that an event of the page brings about. Only calls deliver events."""
    wait_for(lambda: page.evaluate("true") and condition(), what)


def test_the_first_keys_are_there_at_once_with_type_size_and_expiry(page: Page, local: Up) -> None:
    put(local, "!first", {"a": [1, 2]}, "?ttl=600")
    page.reload()
    expect(page.locator("#keys li").first).to_be_visible()
    search(page, "!first")
    row = page.locator("#keys li", has_text="!first")
    expect(row).to_contain_text("object")
    expect(row).to_contain_text("11 B")
    expect(row).to_contain_text('{"a":[1,2]}')
    expect(row).to_contain_text(re.compile("in (9|10) minutes"))


def test_groups_are_opened_and_the_path_leads_back(page: Page, local: Up) -> None:
    odd = f"!shop:{EVIL}\n:"
    quoted = odd.replace(" ", "␣").replace("\n", "\\n")
    for key in ("!shop:", "!shop:a", "!shop:b:c/d/1", "!shop:b:c/d/2", "!shop:c", f"{odd}1"):
        put(local, key, [1])
    page.reload()
    names, path = page.locator("#keys li > button"), page.locator("#path button")
    names.get_by_text("!shop:", exact=True).click()
    expect(names).to_have_text(["!shop:", f'"{quoted}"', "!shop:a", "!shop:b:", "!shop:c"])
    expect(page.locator("#keys .preview")).to_have_text(["[1]"] * 3)
    names.nth(1).press("Enter")
    expect(names).to_have_text([f'"{quoted}1"'])
    expect(path.last).to_be_focused()
    expect(page.locator("#data img")).to_have_count(0)
    path.nth(1).click()
    names.get_by_text("!shop:b:").click()
    page.get_by_role("button", name="Group by /").click()
    expect(names).to_have_text(["!shop:b:c/"])
    names.click()
    page.reload()
    expect(names).to_have_text(["!shop:b:c/d/"])
    expect(path).to_have_text(["All keys", "!shop:", "b:", "c/"])
    barriers(page)
    search(page, "!shop:b")
    expect(names).to_have_text(["!shop:b:c/d/1", "!shop:b:c/d/2"])


def test_more_groups_are_added_in_order(page: Page, local: Up) -> None:
    with kvstore.connect(local.url, timeout=60) as db:
        db.put_many({f"many:{n:02}{end}": 1 for n in range(30) for end in ("", ":1", ":2")})
    page.goto(f"{local.page}#prefix=many:&separator=:")
    wanted = [f"many:{n:02}{end}" for n in range(30) for end in ("", ":")]
    expect(page.locator("#keys li > button")).to_have_text(wanted[:50])
    page.get_by_role("button", name="More keys").click()
    expect(page.locator("#keys li > button")).to_have_text(wanted)


def test_load_and_sizes_are_shown_as_bars_on_request(page: Page, local: Up) -> None:
    key = f"bars:{EVIL}"
    put(local, key, 1)
    put(local, b"bars:\xff", 1)
    page.get_by_placeholder("any prefix").fill("bars:")
    expect(page.locator("#usage progress")).to_have_count(0)
    page.get_by_role("button", name="Measure sizes").click()
    expect(page.locator("#sizes code")).to_contain_text([key, r"bars:\xff"])
    page.get_by_role("button", name="Show load").click()
    wait_for(lambda: stored(local, key) and key in page.locator("#load").inner_text(), "a bar")
    page.get_by_role("button", name="Stop sampling").click()
    expect(page.get_by_role("button", name="Show load")).to_be_visible()
    expect(page.locator("#usage img")).to_have_count(0)


def test_advice_and_events_are_shown_under_a_healthy_headline(page: Page, local: Up) -> None:
    expect(page.locator("#verdict")).to_contain_text("Healthy")
    expect(page.locator("#recommendations")).to_be_hidden()
    with urllib.request.urlopen(f"{local.page}v1/cluster/live", timeout=60) as stream:
        lines = (line.removeprefix(b"data:") for line in stream if line.startswith(b"data:"))
        update = next(one for one in map(json.loads, lines) if one["level"] == "good")
    update["advice"].append({"cause": "A token expires", "remedy": "run `kvstore tokens list`"})
    outage = {"at_ms": 0, "level": "problem", "node": "n2 n9", "state": "dead"}
    update["events"] = [outage | {"text": "n2 and n9 are dead"}]
    event = f"data: {json.dumps(update)}\n\n"
    page.add_init_script(
        f"""const original = fetch;
        window.fetch = async (url, options) => String(url).includes("cluster/live")
          ? new Response(new ReadableStream({{
              start: (stream) => stream.enqueue(new TextEncoder().encode({json.dumps(event)})) }}))
          : original(url, options);"""
    )
    page.reload()
    expect(page.locator("#recommendations")).to_contain_text("Advice: A token expires")
    expect(page.get_by_role("button", name="Copy kvstore tokens list")).to_be_visible()
    expect(page.locator("#events")).to_contain_text("are dead (back since then: n2)")
    expect(page.locator("#verdict")).to_contain_text("Healthy")


def test_the_expiry_can_be_changed(page: Page, local: Up) -> None:
    put(local, "lease", "mine", "?ttl=600")
    open_key(page, "lease")
    expect(page.locator("#value dl")).to_contain_text(re.compile("in (9|10) minutes"))
    page.get_by_role("button", name="Change").click()
    page.get_by_label("Expires in").fill("3")
    page.get_by_label("Unit").select_option("hours")
    page.get_by_role("button", name="Set").click()
    expect(page.locator("#value dl")).to_contain_text("in 3 hours")
    expect(page.locator("#keys li", has_text="lease")).to_contain_text("in 3 hours")
    page.get_by_role("button", name="Change").click()
    page.get_by_role("button", name="Never").click()
    expect(page.locator("#value dl")).to_contain_text("never")


def test_text_that_one_types_is_text(page: Page, local: Up) -> None:
    """It was stored as bytes, which programs do not expect."""
    page.get_by_role("button", name="New key").click()
    page.get_by_label("Name of the new key").fill("typed")
    page.locator("#value textarea").fill("hello world")
    page.get_by_role("button", name="Save").click()
    expect(page.locator("#value pre")).to_have_text("hello world")
    with kvstore.connect(local.url, timeout=60) as db:
        assert db.get("typed") == "hello world"
        change(page, "hello world", "42")
        assert db.get("typed") == "42"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("color=red\r\nsize=5\r\n", "color=blue\r\nsize=5\r\n"),
        ("\ufeffcolor=red\r\n", "\ufeffcolor=blue\r\n"),
        ("a\r\ncolor=red\nb\r", "a\r\ncolor=blue\nb\r"),
    ],
)
def test_line_ends_and_marks_survive_editing(page: Page, local: Up, old: str, new: str) -> None:
    url = f"{local.page}v1/kv/windows"
    head = {"Content-Type": "text/plain"}
    request = urllib.request.Request(url, old.encode(), head, method="PUT")
    urllib.request.urlopen(request, timeout=60).close()
    open_key(page, "windows")
    change(page, "red", "blue")
    assert stored(local, "windows") == new.encode()


def test_a_json_file_comes_back_byte_for_byte(page: Page, local: Up) -> None:
    content = b'{ "b": 1.0,\r\n  "a" : [ ] }\n'
    button(page, "New key").click()
    page.get_by_label("Name of the new key").fill("file")
    choose_file(page, "a.json", content, "application/json")
    expect(page.locator("#value")).to_contain_text("a.json is stored.")
    assert stored(local, "file") == content
    with page.expect_download() as download:
        page.get_by_role("button", name="Download").click()
    assert download.value.path().read_bytes() == content


def test_a_node_is_chosen_by_ring_row_or_menu(page: Page) -> None:
    note, menu = page.locator("#ring-note"), page.get_by_label("Node", exact=True)
    row = page.locator("#nodes tr[data-node=n2]")
    page.locator("#ring path[data-node=n2]").dispatch_event("click")
    expect(row).to_have_class("chosen")
    expect(menu).to_have_value("n2")
    row.locator("td").nth(1).click()
    expect(menu).to_have_value("")
    menu.select_option("n3")
    page.mouse.move(0, 0)
    expect(note).to_contain_text("n3 leads")
    expect(row).not_to_have_class("chosen")


@under_load
def test_elements_stay_while_the_page_is_updated(page: Page) -> None:
    """A click begins and ends on the same element, also if an update comes in between."""
    expect(page.locator("#nodes a").first).to_be_visible()
    page.evaluate("""window.before = [...document.querySelectorAll(
      "#nodes a, #nodes button, #ring path[data-node], #chart-node option")]""")
    writes = page.locator("#local-load p").inner_text()
    expect(page.locator("#local-load p")).not_to_have_text(writes)
    assert page.evaluate(
        "window.before.length > 9 && window.before.every((one) => one.isConnected)"
    )


def test_a_value_is_edited_unless_somebody_else_has_changed_it(page: Page, local: Up) -> None:
    put(local, "user:1", {"name": "Ada"})
    open_key(page, "user:1")
    page.get_by_role("button", name="Edit").click()
    page.get_by_label("Value of user:1").fill('{"name": "Grace"}')
    page.get_by_role("button", name="Save").click()
    expect(page.locator("#value")).to_contain_text("Saved.")
    expect(page.locator("#value pre")).to_contain_text("Grace")

    page.get_by_role("button", name="Edit").click()
    put(local, "user:1", {"name": "Edsger"})
    page.get_by_label("Value of user:1").fill('{"name": "Barbara"}')
    page.get_by_role("button", name="Save").click()
    expect(page.locator("#value [role=alert]")).to_contain_text("Somebody else has changed")
    expect(page.get_by_label("Value of user:1")).to_have_value('{"name": "Barbara"}')


def test_text_that_was_not_saved_is_not_lost_by_a_click(page: Page, local: Up) -> None:
    put(local, "draft:1", "one")
    put(local, "draft:2", "two")
    open_key(page, "draft:1")
    page.get_by_role("button", name="Edit").click()
    page.get_by_label("Value of draft:1").fill("much work")
    search(page, "draft:")
    asked: list[str] = []
    page.once("dialog", lambda dialog: (asked.append(dialog.message), dialog.dismiss()))
    page.locator("#keys").get_by_role("button", name="draft:2").click()
    assert asked == ["Discard your unsaved changes?"]
    expect(page.get_by_label("Value of draft:1")).to_have_value("much work")
    page.get_by_role("button", name="Save").click()
    expect(page.locator("#value pre")).to_have_text("much work")
    expect(page.get_by_role("button", name="Edit")).to_be_focused()
    page.get_by_role("button", name="Edit").press("Enter")
    page.keyboard.press("Escape")
    expect(page.locator("#value pre")).to_have_text("much work")
    expect(page.get_by_role("button", name="Edit")).to_be_focused()
    page.keyboard.press("Escape")
    expect(page.locator("#value")).to_be_hidden()


def test_keys_are_sorted_over_all_pages_and_the_address_opens_any(page: Page, local: Up) -> None:
    keys = [f"sorted:{number:02}" for number in range(70)]
    keys += ["sorted:\uff5e", "sorted:\U0001f600"]  # JavaScript sorts these the other way round
    last = keys[69]
    with kvstore.connect(local.url, timeout=60) as db:
        db.put_many(dict.fromkeys(keys, 1))
    expect(page.locator("#keys li > button").first).to_be_visible()
    page.goto(f"{local.page}#prefix=sorted:&key={last}")  # this does not load the page again
    expect(page.locator("#value h3")).to_have_text(last)
    expect(page.locator("#keys li > button")).to_have_text([*keys[:50], last])
    page.get_by_role("button", name="More keys").click()
    expect(page.locator("#keys li > button")).to_have_text(keys)


@pytest.mark.parametrize("key", [".", ".."])
def test_keys_that_look_like_folders_can_be_opened(page: Page, local: Up, key: str) -> None:
    put(local, key, "old", "?ttl=600")
    open_key(page, key)
    change(page, "old", "new")
    assert stored(local, key) == b'"new"'
    page.get_by_role("button", name="Change").click()
    page.get_by_role("button", name="Never").click()
    expect(page.locator("#value dl")).to_contain_text("never")


def test_all_json_is_indented(page: Page, local: Up) -> None:
    put(local, "indented", {"a, b": [1.0, {}], "c": 'x": ['})
    open_key(page, "indented")
    lines = page.locator("#value pre").inner_text().splitlines()
    assert lines == ["{", '  "a, b": [', "    1.0,", "    {}", "  ],", '  "c": "x\\": ["', "}"]


@pytest.mark.parametrize(
    "value", ["start " + "é\n" * 100_000, {"start": ["é"] * 100_000}], ids=type
)
def test_a_large_value_shows_its_start_and_cannot_be_edited(page: Page, local: Up, value) -> None:
    put(local, "long", value)
    open_key(page, "long")
    expect(page.locator("#value pre")).to_contain_text("start")
    expect(page.locator("#value")).to_contain_text("This is only the start.")
    assert page.locator("#value pre").inner_text().count("é") > 50_000  # of 256 KiB
    expect(page.get_by_role("button", name="Edit")).to_have_count(0)


@pytest.mark.parametrize("width", [375, 1280])
@under_load
def test_the_page_does_not_jump_while_it_loads(page: Page, local: Up, width: int) -> None:
    put(local, "steady", {"a": 1})
    expect(page.locator("#charts canvas").first).to_be_visible()
    page.set_viewport_size({"width": width, "height": 800})
    assert any(layout_shift(page, f"{local.page}#key=steady") < 0.1 for _ in range(3)), (
        "0.1 is the limit of Lighthouse; a warning that appears meanwhile may spoil one try"
    )


def layout_shift(page: Page, url: str) -> float:
    page.goto("about:blank")
    page.goto(url)
    expect(page.locator("#value pre")).to_be_visible()
    return page.evaluate("""async () => {
      await new Promise((drawn) => requestAnimationFrame(() => setTimeout(drawn)));
      const observer = new PerformanceObserver(() => {});
      observer.observe({ type: "layout-shift", buffered: true });
      return observer.takeRecords().reduce((sum, { value }) => sum + value, 0);
    }""")


def test_the_address_leads_to_the_open_key(page: Page, local: Up) -> None:
    put(local, "shared:a&b", "here")
    search(page, "shared:")
    page.locator("#keys").get_by_role("button", name="shared:a&b").click()
    expect(page.locator("#value pre")).to_have_text("here")
    page.reload()
    expect(page.locator("#value pre")).to_have_text("here")
    expect(page.get_by_label("Keys that begin with")).to_have_value("shared:")


def test_a_search_keeps_the_open_key_in_the_address_and_marked(page: Page, local: Up) -> None:
    put(local, "kept:1", "one")
    put(local, "kept:2", "two")
    open_key(page, "kept:1")
    search(page, "kept")
    expect(page.locator("#keys li > button")).to_have_text(["kept:1", "kept:2"])
    assert page.evaluate("location.hash") == "#prefix=kept&key=kept%3A1"
    expect(page.locator("#keys li[aria-current] > button")).to_have_text("kept:1")
    page.get_by_role("button", name="Edit").press("Escape")
    assert page.evaluate("location.hash") == "#prefix=kept"
    expect(page.locator("#keys li[aria-current]")).to_have_count(0)


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [375, 1280])
@under_load
def test_no_view_has_known_barriers(page: Page, local: Up, scheme: str, width: int) -> None:
    """axe-core finds nothing on the page, beside an open value, or beside an editor."""
    put(local, "plain", {"a": 1})
    page.emulate_media(color_scheme=scheme)
    page.set_viewport_size({"width": width, "height": 800})
    expect(page.locator("#charts canvas").first).to_be_visible()
    barriers(page)
    open_key(page, "plain")
    barriers(page)
    page.get_by_role("button", name="Edit").click()
    barriers(page)


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_the_form_for_the_token_has_no_known_barriers(page: Page, scheme: str) -> None:
    page.emulate_media(color_scheme=scheme)
    page.route("**/v1/cluster/live", lambda route: route.fulfill(status=401))
    page.reload()
    expect(page.get_by_role("button", name="Sign in")).to_be_visible()
    barriers(page)


def barriers(page: Page) -> None:
    found = Axe().run(page)
    assert not found.violations_count, found.generate_report()


def test_saving_changes_nothing_else(page: Page, local: Up) -> None:
    put(local, "price", {"net": 10.0, "id": 2**60}, "?ttl=5000")
    open_key(page, "price")
    expires = page.locator("#value dl span[title]")
    before = expires.get_attribute("title")
    page.get_by_role("button", name="Edit").click()
    page.get_by_role("button", name="Save").click()
    expect(page.locator("#value")).to_contain_text("Saved.")
    expect(page.locator("#value pre")).to_have_text(f'{{ "net": 10.0, "id": {2**60} }}')
    assert expires.get_attribute("title") == before


def test_a_key_is_made_and_deleted_with_the_keyboard(page: Page) -> None:
    search(page, "note:1")
    page.get_by_role("button", name="New key").press("Enter")
    page.get_by_label("Value of note:1").press_sequentially("tea at four")
    page.get_by_role("button", name="Save").press("Enter")
    expect(page.locator("#value")).to_contain_text("Saved.")
    expect(page.locator("#value pre")).to_have_text("tea at four")
    page.get_by_role("button", name="Hex").press("Enter")
    expect(page.locator("#value pre")).to_contain_text("74 65 61 20")

    page.get_by_role("button", name="New key").press("Enter")
    page.get_by_label("Value of note:1").fill("coffee")
    page.get_by_role("button", name="Save").press("Enter")
    expect(page.locator("#value [role=alert]")).to_contain_text("already exists")

    page.once("dialog", lambda dialog: dialog.accept())  # the text that was not saved
    page.locator("#keys").get_by_role("button", name="note:1").press("Enter")
    expect(page.locator("#value pre")).to_have_text("tea at four")
    page.get_by_role("button", name="Delete").press("Enter")
    page.keyboard.press("Enter")  # the question has the focus
    expect(page.locator("#value")).to_contain_text("note:1 is deleted.")
    expect(page.locator("#keys")).to_contain_text("No keys begin with this prefix.")
    expect(page.get_by_label("Keys that begin with")).to_be_focused()


def test_a_focused_node_shows_its_part_while_the_ring_changes(page: Page, local: Up) -> None:
    page.locator("#ring path[data-node=n1]").focus()
    expect(page.locator("#ring-note")).to_contain_text("n1 leads")
    keys = page.locator("#ring text").first
    before = keys.text_content() or ""
    for n in range(20):
        put(local, f"more:{n}", n)
    expect(keys).not_to_have_text(before)
    expect(page.locator("#ring-note")).to_contain_text("n1 leads")


def test_screen_readers_do_not_hear_each_new_number_of_keys(page: Page, local: Up) -> None:
    expect(page.locator("#spoken")).to_contain_text("Healthy")
    page.locator("#spoken").evaluate("""(spoken) => {
      window.said = [spoken.textContent];
      new MutationObserver(() => said.push(spoken.textContent))
        .observe(spoken, { childList: true, characterData: true, subtree: true });
    }""")
    shown = page.locator("#verdict")
    expect(shown).to_contain_text("Healthy")
    before = shown.inner_text()
    put(local, f"unheard:{uuid4()}", 1)
    expect(shown).to_have_text(re.compile(f"^(?!{re.escape(before)}$)Healthy"))
    # On a busy machine a warning may come and go. After that, "Healthy" is rightly said again.
    is_healthy = [text.startswith("Healthy") for text in page.evaluate("said")]
    assert (True, True) not in pairwise(is_healthy)


def test_scripts_travel_compressed(page: Page, local: Up) -> None:
    assert page.request.get(f"{local.page}ui/main.js").headers["content-encoding"] == "gzip"


def test_keys_that_are_not_text_are_listed(page: Page, local: Up) -> None:
    put(local, b"raw:\xff", 1)
    search(page, "raw:")
    expect(page.locator("#keys")).to_contain_text("raw:\\xff (not UTF-8")


def test_text_of_users_stays_text(page: Page, local: Up) -> None:
    put(local, EVIL, EVIL)
    open_key(page, EVIL)
    expect(page.locator("#value pre")).to_contain_text(EVIL)
    assert page.locator("#data img").count() == 0


def test_a_large_value_is_uploaded_and_downloaded(page: Page, local: Up) -> None:
    put(local, "large", "small so far")
    open_key(page, "large")
    content = bytes(range(256)) * 12_000
    answer_next(page, agree=False)
    choose_file(page, "model.bin", content, "application/octet-stream")
    expect(page.locator("#value [role=alert]")).to_contain_text("cannot be stored as text")
    assert stored(local, "large") == b'"small so far"'
    asked = answer_next(page, agree=True)
    choose_file(page, "model.bin", content, "application/octet-stream")
    expect(page.locator("#value")).to_contain_text("model.bin is stored.")
    assert asked[0].endswith("Change the type of large to bytes?")
    expect(page.locator("#value dl")).to_contain_text("2.9 MiB")
    with page.expect_download() as download:
        page.get_by_role("button", name="Download").click()
    assert download.value.path().read_bytes() == content


def test_a_hundred_nodes_fit(page: Page) -> None:
    """The stream of a real node, with its nodes repeated."""
    expect(page.locator("#verdict")).to_contain_text("Healthy")
    snapshot = page.evaluate("""async () => {
      const { body } = await fetch("v1/cluster/live");
      const reader = body.pipeThrough(new TextDecoderStream()).getReader();
      let text = "";
      while (!text.includes("\\n\\n")) text += (await reader.read()).value;
      reader.cancel();
      return JSON.parse(text.split("\\n").find((line) => line.startsWith("data:")).slice(5));
    }""")
    nodes = [snapshot["nodes"][n % 3] | {"name": f"machine-{n}"} for n in range(100)]
    snapshot |= {"nodes": nodes, "control": None}
    body = f"data: {json.dumps(snapshot)}\n\n"
    page.route("**/v1/cluster/live", lambda route: route.fulfill(
        body=body, content_type="text/event-stream"))  # fmt: skip
    page.reload()
    expect(page.locator("#nodes tbody tr")).to_have_count(100)
    expect(page.locator("#ring path[data-node]")).to_have_count(100)
    box = page.locator("#nodes-section").bounding_box()
    assert box is not None
    assert box["height"] < 1_000  # the table scrolls, so the rest of the page stays near


@under_load
def test_a_telephone_needs_no_sideways_scrolling(page: Page, local: Up) -> None:
    put(local, "k" * 300, "v" * 3_000)
    page.set_viewport_size({"width": 360, "height": 740})
    open_key(page, "k" * 300)
    expect(page.locator("#value pre")).to_be_visible()
    assert page.evaluate("document.documentElement.scrollWidth") <= 360


@under_load
def test_a_failure_and_a_move_are_seen(page: Page, local: Up) -> None:
    """A node is killed and started, and another one joins, all with the page's buttons."""
    verdict = page.locator("#verdict")
    expect(verdict).to_have_text(re.compile("Healthy: 3 nodes, .* 3 copies of each"))
    uptime_ms = "async () => (await (await fetch('/v1/cluster/node')).json()).uptime_ms"
    wait_for(lambda: page.evaluate(uptime_ms) > START_GRACE_MS + 1_000, "nodes record events")
    page.get_by_role("button", name="kill n2").click()
    expect(verdict).to_contain_text("n2")
    expect(page.locator("#nodes")).to_contain_text("dead for")
    expect(page.locator("#local-note")).to_be_focused()  # a second Enter presses no other button
    expect(page.locator("#advice li").first).to_have_text("Start n2.")
    expect(page.locator("#advice code").last).to_have_text("bootstrap_cluster.sh --replace")
    page.set_viewport_size({"width": 375, "height": 800})
    assert page.locator("#nodes .problem").evaluate(HAS_BROKEN_WORD) is False
    page.set_viewport_size({"width": 1280, "height": 720})
    page.get_by_role("button", name="Copy kvstore replace").click()
    page.get_by_label("Keys that begin with").press("ControlOrMeta+v")
    expect(page.get_by_label("Keys that begin with")).to_have_value(
        f"kvstore replace n2 --name n2 --join 127.0.0.1:{local.port}"
    )
    barriers(page)
    page.get_by_role("button", name="start n2").click()
    expect(verdict).to_contain_text("Healthy: 3 nodes")
    expect(page.locator("#events")).to_contain_text(re.compile("n2 was dead for .* second"))
    page.get_by_role("button", name="add a node").click()
    expect(page.locator("#moves")).to_contain_text(" moving: ")
    expect(verdict).to_contain_text("Healthy: 4 nodes")
    expect(page.locator("#local")).to_contain_text("acknowledged writes lost: 0")


@under_load
def test_the_page_outlives_its_node(timed_page: Page) -> None:
    page = timed_page
    verdict = page.locator("#verdict")
    button(page, "freeze n1").click()
    expect(page.locator("#local-note")).to_contain_text("frozen")
    page.clock.fast_forward(6_000)
    expect(verdict).to_contain_text("n1 has not answered")
    expect(page).to_have_title(re.compile("^⚠"))
    expect(page.locator("#nodes")).not_to_contain_text(re.compile("alive|yes"))
    button(page, "kill n1").click()
    expect(button(page, "start n1")).to_be_visible()
    verdict_after_a_click = """() => {
      document.querySelector("#nodes tr[data-node=n2]").click();
      return document.querySelector("#verdict").textContent;
    }"""
    assert page.evaluate(verdict_after_a_click).startswith("n1 has not answered")
    expect(page.locator("#advice").get_by_role("link", name="n3")).to_be_visible()
    expect(page.get_by_text("No node has failed")).not_to_be_visible()
    barriers(page)
    button(page, "start n1").click()
    expect(verdict).to_contain_text("Healthy")
    expect(page).not_to_have_title(re.compile("^⚠"))


def test_replicas_and_gateways_of_language_models_are_listed(page: Page, local: Up) -> None:
    expect(page.get_by_role("heading", name="Language models")).to_be_hidden()
    prefix = "model-service:{all}:"
    replica = {"model": "chat", "url": "http://10.0.0.1:8100", "revision": 3, "secret": "x"}
    put(local, f"{prefix}replica:chat:gpu1:8100", replica, "?ttl=600")
    put(local, f"{prefix}replica:chat:gpu2:8100", {**replica, "revision": 0}, "?ttl=600")
    behind = {**replica, "wanted": 4, "reason": "refused: <b>"}
    put(local, f"{prefix}replica:chat:gpu3:8100", behind, "?ttl=600")
    put(local, f"{prefix}gateway:web1:8000", {"url": "http://10.0.0.3:8000"}, "?ttl=600")
    rows = page.locator("#services tbody tr")
    expect(rows).to_have_text(
        [
            "web1:8000all modelshttp://10.0.0.3:8000",
            "gpu1:8100chatrevision 3http://10.0.0.1:8100",
            "gpu2:8100chatstartinghttp://10.0.0.1:8100",
            "gpu3:8100chatrevision 3; wants revision 4; refused: <b>http://10.0.0.1:8100",
        ]
    )


def test_a_tab_in_the_background_claims_nothing(page: Page) -> None:
    expect(page.locator("#verdict")).to_contain_text("Healthy")
    show = """(isShown) => {
      Object.defineProperty(document, "hidden", { value: !isShown, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
      return document.querySelector("#verdict").textContent;
    }"""
    page.evaluate(show, False)
    expect(page).to_have_title(re.compile(r"\(paused\)$"))
    assert page.evaluate(show, True) == "Connecting …"
    expect(page.locator("#verdict")).to_contain_text("Healthy")


def test_editing_keeps_bytes_and_their_content_type(page: Page, db: kvstore.Client) -> None:
    for n, content_type in enumerate(["application/json", "application/msgpack", ""]):
        db.put(f"bytes:{n}", b'{"a":  "old"}', content_type=content_type)
        open_key(page, f"bytes:{n}")
        change(page, "old", "new")
        entry = db.get_entry(f"bytes:{n}")
        assert (entry.value, entry.content_type) == (b'{"a":  "new"}', content_type)


def test_a_downloaded_file_restores_value_and_type(page: Page, db: kvstore.Client) -> None:
    values = [{"a": [1.0, 2**60, b"\xff"]}, '\ufeff"a"\r\n\x00é', "", b"", b'"quoted"']
    for n, value in enumerate(values):
        db.put(f"trip:{n}", value)
        open_key(page, f"trip:{n}")
        with page.expect_download() as download:
            button(page, "Download").click()
        content = download.value.path().read_bytes()
        if isinstance(value, str):
            assert content == value.encode()
        choose_file(page, "again.txt", content, "text/plain")
        expect(page.locator("#value")).to_contain_text("again.txt is stored.")
        entry = db.get_entry(f"trip:{n}")
        assert (repr(entry.value), entry.content_type) == (repr(value), "")


def test_a_new_key_has_the_type_and_group_that_it_seems_to(page: Page, db: kvstore.Client) -> None:
    button(page, "New key").click()
    page.locator("#value textarea").fill('{"a":1,}')
    button(page, "Save").click()
    expect(page.locator("#value [role=alert]")).to_have_text("Enter a name for the key.")
    page.get_by_label("Name of the new key").fill("fresh:deep:1")
    button(page, "Save").click()
    expect(page.locator("#value [role=alert]")).to_contain_text("This is not JSON")
    assert db.get("fresh:deep:1") is None
    page.get_by_label("Store as").select_option("text")
    page.get_by_label("Expires in").fill("30")
    page.keyboard.press("Enter")
    expect(page.locator("#value")).to_contain_text("Saved.")
    assert db.get("fresh:deep:1") == '{"a":1,}'
    expect(page.locator("#value dl")).to_contain_text(re.compile("in (29|30) minutes"))
    expect(page.locator("#path button")).to_have_text(["All keys", "fresh:", "deep:"])
    expect(page.locator("#keys li > button")).to_have_text(["fresh:deep:1"])


def test_names_that_look_alike_can_be_told_apart(page: Page, db: kvstore.Client) -> None:
    names = {
        "w:a\tb": r'"w:a\tb"',
        "w:a\nb": r'"w:a\nb"',
        "w:a  b": '"w:a␣␣b"',
        "w:a b": "w:a b",
        "w:a b ": '"w:a␣b␣"',
        "w:a\\tb": r"w:a\tb",
        "w:a\u00a0b": r'"w:a\u{a0}b"',
    }
    db.put_many(dict.fromkeys(names, 1))
    search(page, "w:")
    expect(page.locator("#keys li > button")).to_have_text(list(names.values()))
    button(page, '"w:a␣␣b"').click()
    button(page, "Delete").click()
    button(page, 'Delete "w:a␣␣b"').click()
    expect(button(page, "w:a b")).to_be_focused()  # the next row
    assert [key for key in names if db.get(key) is None] == ["w:a  b"]


def test_every_way_out_of_the_editor_asks_first(page: Page, db: kvstore.Client) -> None:
    db.put("ask:1", {"a": 1})
    open_key(page, "ask:1")
    button(page, "Edit").click()
    area = page.locator("#value textarea")
    area.fill("much work")
    button(page, "Change").click()
    page.get_by_label("Expires in").fill("5")
    names = ["JSON", "Text", "Hex", "Edit", "Delete", "Set", "Never", "Cancel", "New key"]
    ways = [button(page, name).click for name in names]
    for way in [*ways, lambda: choose_file(page, "a", b"2", "text/plain"), page.go_back]:
        asked = answer_next(page, agree=False)
        way()
        until(page, asked.copy, "the question")
        assert asked == ["Discard your unsaved changes?"]
        expect(area).to_have_value("much work")
    entry = db.get_entry("ask:1")
    assert (entry.value, entry.expires_at) == ({"a": 1}, None)


def test_a_typed_expiry_is_set_and_counts_down(timed_page: Page, db: kvstore.Client) -> None:
    page = timed_page
    db.put("brief", "old")
    open_key(page, "brief")
    button(page, "Change").click()
    field, facts = page.get_by_label("Expires in"), page.locator("#value dl")
    field.fill("1e12")
    field.press("Enter")
    expect(page.locator("#value [role=alert]")).to_contain_text("between 1 second and 100 years")
    field.fill("600")
    field.press("Enter")
    expect(facts).to_contain_text("in 10 hours")
    button(page, "Change").click()
    field.fill("300")
    change(page, "old", "new")
    expect(facts).to_contain_text("in 5 hours")
    page.clock.fast_forward("02:00:00")
    expect(facts).to_contain_text("in 3 hours")
    expect(page.locator("#keys li[aria-current]")).to_contain_text("in 3 hours")


def test_a_late_answer_leaves_the_open_editor_alone(page: Page, db: kvstore.Client) -> None:
    db.put_many({"slow:1": "old", "slow:2": "other"})
    search(page, "slow:")

    def save_slowly_and_move_on(text: str) -> Route:
        button(page, "slow:1").click()
        button(page, "Edit").click()
        page.get_by_label("Value of slow:1").fill(text)
        held = hold(page, "**/v1/kv/slow%3A1?*")
        button(page, "Save").click()
        until(page, held.copy, "the request")
        button(page, "slow:2").click()
        button(page, "Edit").click()
        return held[0]

    save_slowly_and_move_on("new").continue_()
    expect(page.locator("#keys .preview").first).to_have_text("new")
    expect(page.get_by_label("Value of slow:2")).to_be_focused()

    save_slowly_and_move_on("much work").abort()
    expect(page.locator("#failed")).to_contain_text("slow:1 has failed. The node that serves")
    expect(page.get_by_label("Value of slow:2")).to_be_focused()
    button(page, "Show it").click()
    button(page, "Save").click()
    expect(page.locator("#value")).to_contain_text("Saved.")
    assert db.get("slow:1") == "much work"


def test_errors_are_written_for_people(page: Page, db: kvstore.Client) -> None:
    db.put("errors", 1)
    open_key(page, "errors")
    button(page, "Edit").click()
    alert = page.locator("#value [role=alert]")
    for outcome, shown in [
        (Unsettled("1f", "no answer"), "The change may or may not have been made."),
        (Failed(Code.FORBIDDEN, "see `kvstore tokens`"), "see kvstore tokens"),
    ]:
        problem = failure(outcome).response()
        held = hold(page, "**/v1/kv/errors?*")
        button(page, "Save").click()
        until(page, held.copy, "the request")
        held[0].fulfill(status=problem.status, body=problem.body)
        expect(alert).to_contain_text(shown)
        expect(alert).not_to_contain_text(re.compile("Idempotency|`"))


def test_the_list_follows_the_cluster(timed_page: Page, db: kvstore.Client) -> None:
    page = timed_page
    names = page.locator("#keys li > button")
    search(page, "later:")
    expect(page.locator("#keys")).to_contain_text("No keys begin")
    db.put_many({"later:1": 1, "later:2": 2})
    page.clock.fast_forward(4_000)
    expect(names).to_have_text(["later:1", "later:2"])

    page.route("**/v1/kv?*", lambda route: route.abort())
    button(page, "Search").click()
    expect(page.locator("#keys")).to_have_text("The node that serves this page cannot be reached.")
    page.unroute("**/v1/kv?*")
    page.clock.fast_forward(2_000)
    expect(names).to_have_text(["later:1", "later:2"])

    db.put("later:1", "no number")
    button(page, "later:1").click()
    expect(page.locator("#value dd").first).to_have_text("text")
    expect(page.locator("#keys li[aria-current]")).to_contain_text("text")


def test_the_list_of_a_telephone_survives_a_failure(page: Page, db: kvstore.Client) -> None:
    db.put_many({f"phone:{n:02}": n for n in range(20)})
    page.set_viewport_size({"width": 375, "height": 700})
    search(page, "phone:")
    button(page, "phone:03").click()
    button(page, "Edit").click()
    page.locator("#value textarea").fill("33")
    page.route("**/v1/kv?*cursor*", lambda route: route.abort())
    button(page, "More keys").click()
    expect(page.locator("#keys .note")).to_contain_text("cannot be reached")
    page.unroute("**/v1/kv?*cursor*")
    button(page, "More keys").click()
    expect(page.locator("#keys li[data-name]")).to_have_count(20)
    expect(button(page, "phone:12")).to_be_in_viewport()
    expect(page.locator("#keys .note")).to_have_count(0)
    expect(page.locator("#keys #value textarea")).to_have_value("33")


def test_groups_open_at_their_top_and_back_leads_up(page: Page, db: kvstore.Client) -> None:
    db.put_many({f"tree:{group}{n:02}": n for group in ("", "45:") for n in range(70)})
    page.evaluate("location.hash = 'prefix=tree:&separator=:'")
    button(page, "tree:45:").click()
    expect(button(page, "tree:45:00")).to_be_in_viewport()
    button(page, "More keys").click()
    expect(button(page, "tree:45:50")).to_be_focused()
    expect(button(page, "tree:45:50")).to_be_in_viewport()
    button(page, "tree:45:51").press("Enter")
    expect(page.locator("#value pre")).to_have_text("51")
    page.keyboard.press("Tab")  # Change
    page.keyboard.press("Tab")
    expect(button(page, "Edit")).to_be_focused()
    page.go_back()
    expect(page.locator("#path button")).to_have_text(["All keys", "tree:"])
    expect(button(page, "tree:00")).to_be_visible()


def test_a_link_to_a_missing_key_says_so(page: Page, local: Up) -> None:
    page.goto(f"{local.page}#key=missing")
    expect(page.locator("#value h3")).to_have_text("missing")
    expect(page.locator("#value [role=alert]")).to_have_text("This key does not exist.")


def save(page: Page, old: str, new: str) -> None:
    """Try to save the open value with a word replaced."""
    area = page.locator("#value textarea")
    area.fill(area.evaluate("(area) => area.defaultValue").replace(old, new))
    button(page, "Save").click()


def test_an_array_shows_its_numbers_and_has_no_editor(page: Page, db: kvstore.Client) -> None:
    large = {"dtype": ">i8", "shape": [50_000], "data": struct.pack(">q", 2**60 + 1) * 50_000}
    db.put_many({"array:small": ARRAY, "array:large": large})
    for key, shown in [
        ("array:large", f"int64, shape (50000,): {2**60 + 1}, "),
        ("array:small", "float32, shape (2, 4): 0.1, 1.0, 2.0, "),
    ]:
        open_key(page, key)
        expect(page.locator("#value pre")).to_contain_text(shown)
        expect(page.locator("#keys li[aria-current]")).to_contain_text(shown)
        expect(page.locator("#value dd").first).to_have_text("NumPy array")
        expect(button(page, "Edit")).to_have_count(0)
    asked = answer_next(page, agree=False)
    choose_file(page, "a.json", b'{"dtype": "<f4"}', "application/json")
    expect(page.locator("#value [role=alert]")).to_contain_text("Nothing was stored.")
    assert "NumPy array" in asked[0]
    assert db.get("array:small") == ARRAY


def test_binary_parts_of_a_record_cannot_be_edited(page: Page, db: kvstore.Client) -> None:
    record = {"title": "old", "vectors": [ARRAY], "other": ExtType(7, b"abc")}
    db.put("parts", record)
    open_key(page, "parts")
    expect(page.locator("#value dl")).to_contain_text("vectors[0]: float32, shape (2, 4): 0.1, ")
    for old, new in [("<f4", "<f8"), ('"shape"', '"size"'), (" 2,", " 2.0,"), ("YWJj", "YWI=")]:
        button(page, "Edit").click()
        save(page, old, new)
        expect(page.locator("#value [role=alert]")).to_contain_text("could become unreadable")
        answer_next(page, agree=True)
        button(page, "Cancel").click()
        expect(page.locator("#value pre")).to_be_visible()
    change(page, "old", "new")
    assert db.get("parts") == record | {"title": "new"}


def test_one_of_two_equal_arrays_can_be_removed_but_not_changed(
    page: Page, db: kvstore.Client
) -> None:
    db.put("twins", {"m": ARRAY, "v": ARRAY})
    open_key(page, "twins")
    button(page, "Edit").click()
    area = page.locator("#value textarea")
    text = area.input_value()
    area.fill(text.replace("<f4", "<f8", 1))
    button(page, "Save").click()
    expect(page.locator("#value [role=alert]")).to_contain_text("changes m, a NumPy array")
    area.fill(json.dumps({"v": json.loads(text)["v"]}))
    button(page, "Save").click()
    expect(page.locator("#value")).to_contain_text("Saved.")
    assert db.get("twins") == {"v": ARRAY}


def test_an_item_is_removed_from_a_list_without_a_question(page: Page, db: kvstore.Client) -> None:
    db.put("items", ["a", 1, {"b": 2}])
    open_key(page, "items")
    change(page, '"a",', "")
    assert db.get("items") == [1, {"b": 2}]


def test_the_error_of_an_edit_is_discarded_with_it(page: Page, db: kvstore.Client) -> None:
    db.put("discarded", {"a": 1})
    open_key(page, "discarded")
    button(page, "Edit").click()
    save(page, "}", "")
    expect(page.locator("#value [role=alert]")).to_contain_text("This is not JSON")
    answer_next(page, agree=True)
    button(page, "JSON").click()
    expect(page.locator("#value [role=alert]")).to_be_empty()


def test_an_edit_that_changes_a_type_asks_first(page: Page, db: kvstore.Client) -> None:
    for n, (value, old, new, question) in enumerate(
        [
            (5, "5", "5.5", "the value from an integer to a number with a fraction"),
            ({"a": {"age": 5}}, "5", '"5"', "a.age from an integer to text"),
            ({"at": datetime(2026, 1, 5, tzinfo=UTC)}, "$datetime", "x", "at from a time to"),
        ]
    ):
        db.put(f"typed:{n}", value)
        open_key(page, f"typed:{n}")
        button(page, "Edit").click()
        asked = answer_next(page, agree=False)
        save(page, old, new)
        until(page, asked.copy, "the question")
        assert question in asked[0]
        assert db.get(f"typed:{n}") == value
        answer_next(page, agree=True)
        button(page, "Save").click()
        expect(page.locator("#value")).to_contain_text("Saved.")


def test_bytes_that_only_look_like_utf_8_stay_readable(page: Page, db: kvstore.Client) -> None:
    db.put("looks:pdf", b"%PDF-1.4 startxref 9", content_type="application/pdf")
    db.put("looks:latin", b"Koeln", content_type="text/plain; charset=iso-8859-1")
    open_key(page, "looks:pdf")
    expect(button(page, "Edit")).to_have_count(0)
    open_key(page, "looks:latin")
    button(page, "Edit").click()
    save(page, "oe", "ö")
    expect(page.locator("#value [role=alert]")).to_contain_text("iso-8859-1")
    assert db.get("looks:latin") == b"Koeln"


def test_a_held_enter_presses_only_one_button(page: Page, db: kvstore.Client) -> None:
    db.put("held", "text")
    open_key(page, "held")
    for name, next_focus in [("Edit", "textarea"), ("Delete", ".danger >> nth=1")]:
        button(page, name).focus()
        for _ in range(4):
            page.keyboard.down("Enter")
        page.keyboard.up("Enter")
        expect(page.locator(f"#value {next_focus}")).to_be_focused()
        if name == "Edit":
            expect(page.locator("#value textarea")).to_have_value("text")
    button(page, "Keep it").click()
    expect(page.locator("#value pre")).to_have_text("text")


def test_a_file_of_another_type_replaces_a_key_only_after_a_question(
    page: Page, db: kvstore.Client
) -> None:
    db.put("logo", b"\x89PNG", content_type="image/png")
    open_key(page, "logo")
    for name, mime_type in [("a.pdf", "application/pdf"), ("unknown", "")]:
        answer_next(page, agree=False)
        choose_file(page, name, b"%PDF", mime_type)
        expect(page.locator("#value [role=alert]")).to_contain_text(name)
    assert db.get("logo") == b"\x89PNG"
    choose_file(page, "b.png", b"\x89PNG2", "image/png")
    expect(page.locator("#value")).to_contain_text("b.png is stored.")
    answer_next(page, agree=True)
    choose_file(page, "a.pdf", b"%PDF", "application/pdf")
    expect(page.locator("#value")).to_contain_text("a.pdf is stored.")
    assert db.get_entry("logo").content_type == "application/pdf"


def test_each_line_keeps_its_own_end(page: Page, db: kvstore.Client) -> None:
    db.put_many({"ends:mixed": "gone\nx\r\nx\nx\rend\n", "ends:ambiguous": "␍\r\n\n"})
    open_key(page, "ends:mixed")
    button(page, "Edit").click()
    expect(page.locator("#value textarea")).to_have_value("gone\nx␍\nx\nx␍end\n")
    expect(page.locator("#value")).to_contain_text("␍ is a carriage return")
    save(page, "gone\nx", "y")
    expect(page.locator("#value")).to_contain_text("Saved.")
    assert db.get("ends:mixed") == "y\r\nx\nx\rend\n"
    open_key(page, "ends:ambiguous")
    button(page, "Edit").click()
    expect(page.locator("#value [role=alert]")).to_contain_text("Replace it with a file")


def test_a_record_of_a_table_names_the_commands_that_change_it(
    page: Page, local: Up, db: kvstore.Client
) -> None:
    db.delete_prefix("user:")  # of other tests
    users = new_code(db)
    users.build()
    users.put(New(1, "a", "Rome"))
    (key,) = (key for key, _ in db.scan("user:0"))
    open_key(page, key)
    expect(page.locator("#value")).to_contain_text(f"kvstore put {key} --json")
    expect(page.locator("#value")).to_contain_text(f"kvstore delete {key}")
    changing = re.compile("^(Edit|Delete|Change|Replace)")
    expect(page.locator("#value").get_by_role("button", name=changing)).to_have_count(0)
    corrected = json.dumps(db.get(key) | {"city": "Oslo"})
    run("put", key, "--json", corrected, "--url", local.url)
    expect(page.locator("#keys .preview")).to_contain_text("Oslo")
    assert_indexes_match(db)
    search(page, "user:")
    button(page, "New key").click()
    expect(page.locator("#value")).to_contain_text("belongs to the table")
    page.get_by_label("Name of the new key").fill("users")
    expect(page.locator("#value")).not_to_contain_text("belongs to the table")
    answer_next(page, agree=True)  # to discard the name
    open_key(page, "user.table")
    expect(page.locator("#value")).to_contain_text("build, repair or drop")

    db.delete_prefix("user.")  # ends the table
    open_key(page, key)
    change(page, "Oslo", "Bern")


def test_saved_is_not_said_of_unsaved_input(page: Page, db: kvstore.Client) -> None:
    db.put("again", "one")
    open_key(page, "again")
    change(page, "one", "two")
    button(page, "Edit").click()
    expect(page.locator("#value")).not_to_contain_text("Saved.")


def test_all_pages_of_the_list_follow_a_change(page: Page, db: kvstore.Client) -> None:
    db.put_many({f"follow:{n:02}": "old" for n in range(60)})
    search(page, "follow:")
    button(page, "More keys").click()
    button(page, "follow:55").click()
    expect(page.locator("#value pre")).to_have_text("old")
    db.put_many({"follow:00": "new", "follow:55": "new"})
    previews = page.locator("#keys .preview")
    expect(previews).to_have_text(["new" if n in (0, 55) else "old" for n in range(60)])
    button(page, "Show the new value").click()
    expect(page.locator("#value pre")).to_have_text("new")


def test_an_open_key_is_watched_even_if_it_is_not_listed(page: Page, db: kvstore.Client) -> None:
    db.put("watched", "old")
    open_key(page, "watched")
    search(page, "elsewhere")
    db.put("watched", "new")
    expect(button(page, "Show the new value")).to_be_visible()
    db.delete("watched")
    expect(page.get_by_text("This key was deleted")).to_be_visible()
    expect(button(page, "Show the new value")).to_be_hidden()


def test_a_key_that_could_not_be_read_appears_later(page: Page, db: kvstore.Client) -> None:
    db.put("outage", "back")
    page.route("**/v1/kv/outage", lambda route: route.abort())
    open_key(page, "outage")
    expect(page.locator("#value [role=alert]")).to_contain_text("cannot be reached")
    page.unroute("**/v1/kv/outage")
    expect(page.locator("#value pre")).to_have_text("back")


def test_a_node_without_a_copy_names_all_nodes_of_a_key(
    window: BrowserContext, tmp_path: Path
) -> None:
    with up(tmp_path / "var", "--nodes", "4", slot_count=16) as local:
        local.wait_for("Try these")
        with new_tab(window, local) as page:
            slots = f"{local.page}v1/cluster/slots?key="
            keys = (f"far:{n}" for n in range(200))
            key = next(
                k for k in keys if page.request.get(slots + k).json()["slots"][0]["role"] == "none"
            )
            put(local, key, 1)
            open_key(page, key)
            expect(page.locator("#ring-note")).to_have_text(re.compile("to n[234], n., n.$"))


def test_an_open_key_shows_its_present_nodes(window: BrowserContext, tmp_path: Path) -> None:
    with up(tmp_path / "var", slot_count=16) as local:
        local.wait_for("Try these")
        with new_tab(window, local) as page:
            slots = f"{local.page}v1/cluster/slots?key="
            keys = (f"led:{n}" for n in range(200))
            key = next(
                k for k in keys if page.request.get(slots + k).json()["slots"][0]["primary"] == "n2"
            )
            put(local, key, 1)
            open_key(page, key)
            facts = page.locator("#value dl")
            expect(facts).to_contain_text("led by n2")
            button(page, "Edit").click()
            page.locator("#value textarea").fill("2")
            button(page, "kill n2").click()
            expect(facts).to_contain_text(re.compile("led by n[13]"))
            expect(page.locator("#value textarea")).to_have_value("2")
            button(page, "kill n1").click()
            expect(facts).not_to_contain_text("led by", use_inner_text=True)


def test_the_size_of_a_text_is_that_of_its_characters(page: Page, db: kvstore.Client) -> None:
    for text, size in [("abc", "3 B"), ('é"\n', "4 B"), ('"' * 204_800, "200.0 KiB")]:
        db.put(f"size:{size}", text)
        open_key(page, f"size:{size}")
        expect(page.locator("#value dd").nth(1)).to_have_text(size)
        expect(page.locator("#keys li[aria-current]")).to_contain_text(size)


@pytest.mark.parametrize("width", [375, 1280])
def test_back_returns_to_the_place_in_the_list(page: Page, db: kvstore.Client, width: int) -> None:
    last = 20 if width == 375 else 80  # on the second page
    db.put_many({f"back{width}:{n:02}": n for n in range(99)} | {f"back{width}:{last}:a": 1})
    page.set_viewport_size({"width": width, "height": 600})
    page.evaluate(f"location.hash = 'prefix=back{width}:&separator=:'")
    expect(button(page, f"back{width}:00")).to_be_visible()
    button(page, "More keys").click()
    group = button(page, f"back{width}:{last}:")
    group.click()
    expect(button(page, f"back{width}:{last}:a")).to_be_in_viewport()
    page.go_back()
    expect(group).to_be_in_viewport()
    if width == 375:
        button(page, "back375:20").click()
        expect(page.locator("#value pre")).to_have_text("20")
        page.go_back()
        expect(page.locator("#value")).to_be_hidden()
        expect(button(page, "back375:20")).to_be_in_viewport()


def test_a_telephone_shows_the_result_of_a_change(page: Page, db: kvstore.Client) -> None:
    db.put_many({f"result:{n:02}": n for n in range(36)})
    page.set_viewport_size({"width": 375, "height": 500})
    search(page, "result:")
    for shown in (24, 36):
        button(page, "More keys").click()
        expect(page.locator("#keys li[data-name]")).to_have_count(shown)
    status = page.locator("#value [role=status]")
    button(page, "New key").click()
    page.get_by_label("Name of the new key").fill("result:33a")
    page.locator("#value textarea").fill("new")
    button(page, "Save").click()
    expect(status).to_have_text("Saved.")
    expect(status).to_be_in_viewport()
    button(page, "Delete").click()
    button(page, "Delete result:33a").click()
    expect(status).to_have_text("result:33a is deleted.")
    expect(status).to_be_in_viewport()
    expect(button(page, "result:34")).to_be_in_viewport()


def test_a_long_content_type_leaves_room_for_the_name(page: Page, db: kvstore.Client) -> None:
    db.put("report.docx", b"PK", content_type=f"application/vnd.{'officedocument.' * 12}")
    open_key(page, "report.docx")
    for width in (1280, 375):
        page.set_viewport_size({"width": width, "height": 700})
        assert button(page, "report.docx").evaluate(HAS_BROKEN_WORD) is False
        assert page.evaluate("document.documentElement.scrollWidth") <= width


def test_the_parts_of_a_name_stay_in_order(page: Page, db: kvstore.Client) -> None:
    key = "rtl:مستخدم:12:שלום/7"
    db.put(key, 1)
    open_key(page, key)
    button(page, "Delete").click()
    places_of_ascii = """(name) => {
      const texts = document.createTreeWalker(name, NodeFilter.SHOW_TEXT);
      const range = new Range();
      const places = [];
      while (texts.nextNode()) for (const { index } of texts.currentNode.data.matchAll(/[!-~]/g)) {
        range.setStart(texts.currentNode, index);
        range.setEnd(texts.currentNode, index + 1);
        places.push(range.getBoundingClientRect().x);
      }
      return places;
    }"""
    for name in (button(page, key), page.locator("#value h3"), button(page, f"Delete {key}")):
        places = name.evaluate(places_of_ascii)
        assert places == sorted(places)


def test_a_time_without_a_zone_is_refused_with_that_reason(page: Page, db: kvstore.Client) -> None:
    db.put("when", datetime(2026, 1, 5, tzinfo=UTC))
    open_key(page, "when")
    button(page, "Edit").click()
    save(page, "Z", "")
    expect(page.locator("#value [role=alert]")).to_contain_text("has no time zone")
