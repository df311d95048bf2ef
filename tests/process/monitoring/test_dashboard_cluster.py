"""What the dashboard says about the cluster during and after faults, in a real Chromium."""

import json
import re
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import BrowserContext, Locator, Page, Route, expect

import kvstore
from kvstore.node.status.history import START_GRACE_MS
from tests.support.browser import CHROMIUM, running_browser
from tests.support.local_up import Up, up
from tests.support.waiting import WAIT_S, wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.longest,
    pytest.mark.skipif(CHROMIUM is None, reason="there is no chromium on PATH"),
]
GREY = "grayscale(1)"
GATEWAY_KEY = "model-service:{all}:gateway:web1:8000"
GATEWAY = {"url": "http://127.0.0.1:8000"}

expect.set_options(timeout=1_000 * WAIT_S)


@pytest.fixture(scope="module")
def window() -> Iterator[BrowserContext]:
    with running_browser() as browser:
        context = browser.new_context()
        context.set_default_timeout(1_000 * WAIT_S)
        context.new_page()  # keeps the window open
        yield context


@pytest.fixture(scope="module")
def local(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Up]:
    with up(tmp_path_factory.mktemp("up") / "var") as running:
        running.wait_for("Try these")
        yield running


@pytest.fixture(scope="module")
def db(local: Up) -> Iterator[kvstore.Client]:
    with kvstore.connect(local.url, timeout=WAIT_S) as client:
        yield client


@pytest.fixture
def page(window: BrowserContext, local: Up) -> Iterator[Page]:
    with new_tab(window) as page:
        visit(page, local)
        yield page


@contextmanager
def new_tab(window: BrowserContext) -> Iterator[Page]:
    with window.new_page() as page:
        errors: list[str] = []
        page.on("pageerror", lambda error: errors.append(str(error)))
        yield page
    assert not errors


def visit(page: Page, local: Up) -> None:
    page.goto(local.page)
    expect(page.locator("#verdict")).to_contain_text("Healthy")
    expect(button(page, "kill n1")).to_be_visible()


def button(page: Page, name: str) -> Locator:
    return page.get_by_role("button", name=name, exact=True)


def get(local: Up, path: str) -> Any:
    with urllib.request.urlopen(f"{local.page}{path}", timeout=WAIT_S) as answer:
        return json.load(answer)


def first_update(local: Up) -> dict[str, Any]:
    with urllib.request.urlopen(f"{local.page}v1/cluster/live", timeout=WAIT_S) as stream:
        line = next(line for line in stream if line.startswith(b"data:"))
    return json.loads(line.removeprefix(b"data:"))


def replace_stream(page: Page) -> None:
    """Load the page again, with a stream that has only the updates that `send` gives it."""
    page.add_init_script("""const original = fetch;
      window.fetch = async (url, options) => String(url).includes("cluster/live")
        ? new Response(new ReadableStream({ start: (stream) => { window.stream = stream; } }))
        : original(url, options);""")
    page.reload()
    wait_for(lambda: page.evaluate("Boolean(window.stream)"), "the page opens its stream")


def send(page: Page, update: dict[str, Any]) -> None:
    """Give the page an update, and return when it has drawn it."""
    page.evaluate(
        """async (text) => {
          stream.enqueue(new TextEncoder().encode(text));
          await new Promise((drawn) => requestAnimationFrame(() => setTimeout(drawn)));
        }""",
        f"data: {json.dumps(update)}\n\n",
    )


def reads_drawn(page: Page) -> Locator:
    return page.locator(".u-series", has_text="reads").locator(".u-value")


def test_forwarded_operations_count_only_at_the_node_that_was_asked(page: Page, local: Up) -> None:
    def operations_of(name: str) -> Locator:
        return page.locator(f"#nodes tr[data-node={name}] td.number").nth(-2)

    def all_have_sampled_the_load() -> bool:
        for number in range(30):
            url = f"{local.page}v1/kv/spread:{number}"
            headers = {"Content-Type": "application/json"}
            put = urllib.request.Request(url, b"1", headers, method="PUT")
            urllib.request.urlopen(put, timeout=WAIT_S).close()
            get(local, f"v1/kv/spread:{number}")
        history = first_update(local)["history"]
        return all(samples and samples[-1][0] > begun_s + 8 for samples in history.values())

    begun_s = time.time()
    wait_for(all_have_sampled_the_load, "all nodes have sampled the load")
    newest = {name: samples[-1] for name, samples in first_update(local)["history"].items()}
    assert [name for name, (_, reads, *_) in newest.items() if reads] == ["n1"]
    assert [name for name, (_, _, writes, *_) in newest.items() if writes] == ["n1"]
    expect(operations_of("n2")).to_have_text("0")
    figures = [node["figures"] for node in get(local, "v1/cluster")["nodes"]]
    assert all(one["reads_total"] for one in figures), "the metrics count the work of each node"


@pytest.mark.parametrize("order", [1, -1], ids=["get first", "put first"])
def test_each_operation_of_a_mixed_batch_counts_as_what_it_is(local: Up, order: int) -> None:
    operations = [{"op": "get", "key": "mixed"}] * 10 + [{"op": "put", "key": "mixed", "value": 1}]
    body = json.dumps({"operations": operations[::order]}).encode()
    batch = urllib.request.Request(f"{local.page}v1/batch", body)
    batch.add_header("Content-Type", "application/json")

    def sample_of_the_load() -> list[float] | None:
        urllib.request.urlopen(batch, timeout=WAIT_S).close()
        samples = first_update(local)["history"]["n1"]
        return samples[-1] if samples and samples[-1][0] > begun_s + 7 else None

    begun_s = time.time()
    _, reads, writes, *_ = wait_for(sample_of_the_load, "a sample of the load")
    assert reads > 5 * writes > 0


def test_a_steady_rate_is_drawn_as_steady(page: Page, local: Up) -> None:
    """The nodes take their samples at different times, and a little less often than each 5 s."""
    update = first_update(local)
    start_s = update["unix_ms"] // 1_000
    nodes = {"n1": (0, 5, 4), "n2": (2, 6, 6), "n3": (4, 6, 100)}  # first time, interval, reads

    def send_until(now_s: int, **ends_s: int) -> None:
        history = {
            name: [
                [at_s, reads, 0, 0, 1, 2]
                for at_s in range(start_s + first, ends_s.get(name, now_s) + 1, interval)
            ]
            for name, (first, interval, reads) in nodes.items()
        }
        send(page, update | {"history": history, "unix_ms": 1_000 * now_s})

    replace_stream(page)
    drawn = []
    for now_s in range(start_s + 20, start_s + 55):
        send_until(now_s)
        drawn.append(reads_drawn(page).text_content())
    assert set(drawn) == {"110"}
    send_until(start_s + 90, n3=start_s + 55)
    expect(reads_drawn(page)).to_have_text("10")  # the chart does not wait for a dead node


def test_charts_do_not_show_the_figures_of_another_node(page: Page, local: Up) -> None:
    update = first_update(local)
    update["history"] = {"n1": [[update["unix_ms"] // 1_000, 7, 0, 0, 1, 2]]}
    replace_stream(page)
    send(page, update)
    expect(reads_drawn(page)).to_have_text("7")
    menu = page.get_by_label("Node", exact=True)
    menu.select_option("n3")
    expect(reads_drawn(page)).not_to_have_text("7")
    send(page, update | {"nodes": update["nodes"][:2], "machines": []})  # n3 has left
    expect(menu.locator("option:checked")).to_have_text("all nodes")
    expect(reads_drawn(page)).to_have_text("7")


def test_failures_one_after_the_other_are_separate_events(page: Page, local: Up) -> None:
    def all_record_events() -> bool:
        figures = [node["figures"] for node in get(local, "v1/cluster")["nodes"]]
        return all(one and one["uptime_ms"] > START_GRACE_MS + 1_000 for one in figures)

    wait_for(all_record_events, "nodes record events")
    events = page.locator("#events span")
    for name in ("n2", "n3", "n3"):
        button(page, f"freeze {name}").click()
        try:
            expect(events.first).to_have_text(f"{name} is dead")
        finally:
            button(page, f"thaw {name}").click()
        expect(events.first).to_contain_text(f"{name} was dead for")
        expect(page.locator("#verdict")).to_contain_text("Healthy")
    newest = [text.partition(" for ")[0] for text in events.all_inner_texts()[:3]]
    assert newest == ["n3 was dead", "n3 was dead", "n2 was dead"]


@pytest.mark.parametrize(("fault", "repair"), [("freeze", "thaw"), ("kill", "start")])
def test_the_load_is_grey_while_its_node_is_down(page: Page, fault: str, repair: str) -> None:
    load = page.locator("#load")
    figures = re.compile("Per second|No operations")
    button(page, "Show load").click()
    expect(load).to_contain_text(figures)
    expect(load).to_have_css("filter", "none")
    button(page, f"{fault} n1").click()
    try:
        expect(load).to_have_css("filter", GREY)
        expect(load).to_contain_text("These figures are from")
    finally:
        button(page, f"{repair} n1").click()
    expect(load).to_have_css("filter", "none")
    expect(load).not_to_contain_text(re.compile("These figures are from|cannot be reached"))
    expect(load).to_contain_text(figures)
    button(page, "Stop sampling").click()
    expect(load).to_have_css("filter", GREY)


def test_a_refused_sample_is_not_repeated(page: Page) -> None:
    page.get_by_placeholder("any prefix").fill("x" * 5_000)
    button(page, "Show load").click()
    expect(page.locator("#load .problem")).to_be_visible()
    expect(button(page, "Show load")).to_be_visible()


def test_language_models_are_grey_while_unknown(page: Page, db: kvstore.Client) -> None:
    table = page.locator("#services")
    db.put(GATEWAY_KEY, GATEWAY)
    expect(table).to_contain_text("web1")

    page.route("**/v1/kv?prefix=model-service*", lambda route: route.abort())
    expect(table).to_have_css("filter", GREY)
    expect(table).to_be_visible()
    page.unroute("**/v1/kv?prefix=model-service*")
    expect(table).to_have_css("filter", "none")


def test_language_models_appear_whatever_the_number_of_keys(
    page: Page, local: Up, db: kvstore.Client
) -> None:
    """In an outage their records expire, and the number of keys need not change with that."""
    db.delete(GATEWAY_KEY)
    update = first_update(local)
    replace_stream(page)
    with page.expect_response("**/v1/kv?prefix=model-service*"):
        send(page, update)
    db.put(GATEWAY_KEY, GATEWAY)

    def is_listed() -> bool:
        send(page, update | {"complete": False})
        return page.locator("#services").is_visible()

    wait_for(is_listed, "the table of language models")


def test_a_double_click_or_a_held_key_acts_once(page: Page, local: Up) -> None:
    posted: list[Route] = []

    def hold_actions(route: Route) -> None:
        posted.append(route) if route.request.method == "POST" else route.continue_()

    page.route(first_update(local)["control"], hold_actions)
    button(page, "add a node").dblclick()
    button(page, "add a node").click()  # the first click has no answer yet
    button(page, "kill n2").click()
    wait_for(lambda: page.evaluate("true") and len(posted) >= 2, "the requests")
    assert [route.request.post_data_json["action"] for route in posted] == ["add", "kill"]
    for route in posted:
        route.abort()
    page.unroute_all(behavior="ignoreErrors")

    button(page, "freeze n2").click()
    expect(page.locator("#local-note")).to_have_text("n2: frozen (SIGSTOP)")
    button(page, "thaw n2").dispatch_event("click", {"detail": 2})  # it is in the same place
    assert page.locator("#local-note").inner_text() == "n2: frozen (SIGSTOP)"
    button(page, "thaw n2").click()

    button(page, "Show load").dblclick()
    expect(page.locator("#load")).to_contain_text(re.compile("Per second|No operations"))
    button(page, "Measure sizes").focus()
    page.route("**/v1/cluster/du?*", lambda route: posted.append(route))
    page.keyboard.down("Enter")
    page.keyboard.down("Enter")  # a repeat
    page.keyboard.up("Enter")
    assert page.locator("#measure").inner_text() == "Stop measuring"


def test_the_buttons_work_after_kvstore_up_has_restarted(
    window: BrowserContext, tmp_path: Path
) -> None:
    with new_tab(window) as page:
        with up(tmp_path / "var", "--nodes", "1") as first:
            first.wait_for("Try these")
            page.goto(first.page)
            button(page, "freeze n1").click()
            button(page, "thaw n1").click()
            expect(page.locator("#local-note")).to_have_text("n1: thawed")
            page.evaluate("window.wasNotReloaded = true")
        expect(button(page, "add a node")).to_be_hidden()
        with up(tmp_path / "var", port=first.port):
            expect(button(page, "add a node")).to_be_visible()
            expect(page.locator("#local-note")).to_be_empty()
            button(page, "add a node").dblclick(delay=100)
            expect(button(page, "kill n2")).to_be_visible()
            expect(page.locator("#local-note")).to_contain_text("n2: joins")
            assert page.evaluate("window.wasNotReloaded")
