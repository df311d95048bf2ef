"""The chat page in a browser: what it sends, and what it says about each answer."""

import re

import pytest

import kvstore
from kvstore.models import Registry
from tests.support import secure_cluster
from tests.support.chat_page import ChatPage
from tests.support.local_clusters import new_cluster, stop
from tests.support.model_services import publish, services
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

SAID = (
    "<think> Let me see. </think> **Japan** <img src=x onerror=alert(1)> [bad](javascript:alert(1))"
    " ![picture](/health) [good](/health)"
)
ENDLESS = {"story": "Supercalifragilistic " * 50_000, "delay_s": 0.01}
IS_TALL = "pane.scrollHeight > 2 * pane.clientHeight"


@pytest.fixture(scope="module")
def run(url, tmp_path_factory):
    with kvstore.connect(url) as db:
        facts = {"Tokyo": SAID, "Paris": "France", "story": "word " * 100, "nothing": ""}
        publish(Registry(db), "writer", **facts, muse="<think> Hm.", data="data:", context=50)
        for model in ("endless", "mortal", "absent", "late"):
            publish(Registry(db), model, **ENDLESS)
    with services(url, tmp_path_factory.mktemp("chat")) as running:
        running.replica("writer")
        running.replica("endless")
        yield running


@pytest.fixture(scope="module")
def gateway(run):
    return run.gateway()


@pytest.fixture
def page(browser):
    with browser.new_page(viewport={"width": 375, "height": 400}) as opened:
        errors = []
        opened.on("pageerror", lambda error: errors.append(error))
        yield opened
    assert not errors


def test_an_answer_is_markdown_without_html(gateway, page, expect):
    ChatPage(page, gateway.url, "writer")
    page.get_by_label("Message").fill("Tokyo")
    page.get_by_label("Message").press("Enter")
    answer = page.locator("article.assistant")
    expect(answer.locator("a")).to_have_text(["picture", "good"])
    expect(answer.locator("strong")).to_have_text("Japan")
    expect(answer.locator("details div")).to_have_text("Let me see.")
    expect(answer).to_contain_text("<img src=x")
    expect(answer.locator("img")).to_have_count(0)


def test_an_answer_that_is_empty_or_cut_off_is_marked(gateway, page, expect):
    chat = ChatPage(page, gateway.url, "writer")
    for question in ("nothing", "muse"):
        chat.ask(question)
        expect(chat.last).to_contain_text("The answer is empty")
    assert chat.ask("Paris") == ["Paris"]
    expect(chat.last).to_have_text(re.compile(r"France\s+revision 1$"))
    chat.ask("story")
    expect(chat.last.get_by_text("token limit")).to_be_in_viewport()
    chat.ask("Paris")
    expect(chat.last).to_contain_text("start a new chat")


def test_a_question_that_was_refused_is_not_sent_again(gateway, page, expect):
    chat = ChatPage(page, gateway.url, "writer")
    chat.ask("Paris")
    chat.ask("word " * 60)
    expect(chat.last).to_contain_text("exceeds the available context size")
    assert chat.ask("Paris again") == ["Paris", "France", "Paris again"]
    expect(chat.last).to_contain_text("France")


def test_the_pane_follows_an_answer_unless_the_user_has_scrolled_up(gateway, page, expect):
    chat = ChatPage(page, gateway.url, "endless")
    chat.send("story")
    chat.wait_until("pane.scrollTop > pane.clientHeight")
    chat.pane.hover()
    page.mouse.wheel(0, -100)
    chat.wait_until("pane.scrollHeight - pane.scrollTop > 4 * pane.clientHeight")

    end = chat.pane.evaluate("pane => pane.scrollTop = pane.scrollHeight")
    chat.wait_until(f"pane.scrollTop > {end}")
    page.get_by_role("button", name="Stop").click()
    expect(chat.last.get_by_text("You stopped")).to_be_in_viewport()


@pytest.mark.parametrize(
    ("victim", "error"),
    [("replica", "in the middle of its answer"), ("gateway", "connection to the gateway")],
)
def test_the_error_that_ends_a_tall_answer_is_visible(run, page, expect, victim, error):
    parts = {"gateway": run.gateway()}
    if victim == "replica":
        parts["replica"] = run.replica("mortal")
    chat = ChatPage(page, parts["gateway"].url, "mortal" if victim == "replica" else "endless")
    chat.send("story")
    chat.wait_until(IS_TALL)
    # As in a background tab, the last words are drawn only after the error has arrived.
    page.evaluate("() => { window.due = []; requestAnimationFrame = draw => due.push(draw) }")
    page.wait_for_function("() => due.length", polling=10)
    parts[victim].kill()
    expect(chat.last).to_contain_text(error)
    page.evaluate("due.forEach(draw => draw())")
    expect(chat.last).to_be_in_viewport(ratio=1)


def test_without_a_replica_the_page_says_what_it_waits_for(run, gateway, page, expect):
    replica = run.replica("absent")
    chat = ChatPage(page, gateway.url, "absent")
    replica.kill()
    chat.send("Paris")
    expect(chat.last).to_contain_text("Waiting for")
    expect(chat.last).to_contain_text('No replica serves "absent"')
    replica = run.replica("absent")
    expect(chat.last).to_have_text(re.compile(r"I do not know.\s+revision 1$"))

    chat = ChatPage(page, run.gateway("--wait", "1s").url, "absent")
    replica.kill()
    chat.ask("Paris")
    expect(chat.last).to_contain_text("Try again, or check `kvstore models replicas`")


def test_the_menu_follows_the_models_and_keeps_the_choice(run, gateway, page, expect):
    chat = ChatPage(page, gateway.url, "writer")
    late = page.get_by_role("option", name="late")

    def is_offered_after(action):
        action()
        return late.count() == 1

    replica = run.replica("late")
    wait_for(lambda: is_offered_after(lambda: chat.ask("Paris")), "the model is offered")
    replica.kill()
    menu = page.get_by_label("Model")
    wait_for(lambda: not is_offered_after(lambda: (menu.blur(), menu.focus())), "it is gone")
    expect(menu).to_have_value("writer")


def test_an_error_of_the_engine_is_shown_as_a_sentence(run, page, expect):
    chat = ChatPage(page, run.gateway().url, "writer")
    chat.ask("break")
    expect(chat.last).to_contain_text("(EngineCore encountered an issue.)")


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    """The address of a gateway that needs keys, and the keys. Eve's may not use the model."""
    folder = tmp_path_factory.mktemp("secure")
    cluster = new_cluster(folder / "cluster", "--slot-count", "16", nodes=1)
    try:
        secure_cluster.start(cluster, tls=True)
        keys = {
            name: secure_cluster.run(
                "tokens", "create", name, "--read", f"model:{{{model}}}", "--url", cluster.url
            ).strip()
            for name, model in (("ada", "private"), ("bob", "private"), ("eve", "other"))
        }
        with kvstore.connect(cluster.url) as db:
            publish(Registry(db), "private", Paris="France", **ENDLESS)
        with services(cluster.url, folder) as running:
            running.replica("private")
            yield running.gateway().url, keys
    finally:
        stop(cluster)


def test_another_key_begins_a_new_conversation(secure, page, expect):
    url, keys = secure
    chat = ChatPage(page, url)
    chat.enter_key(keys["ada"])
    chat.ask("Paris, in secret")
    chat.enter_key(keys["bob"])
    assert chat.ask("Paris") == ["Paris"]

    chat.send("story")
    expect(chat.last).to_contain_text("Super")
    chat.enter_key(keys["ada"])  # in the middle of an answer
    assert chat.ask("Paris again") == ["Paris again"]
    expect(page.locator("article")).to_contain_text(["Paris again", "France"])
    expect(page.locator("article")).to_have_count(2)


def test_a_key_that_may_not_use_the_model_can_be_corrected(secure, page, expect):
    url, keys = secure
    chat = ChatPage(page, url)
    expect(chat.last).to_contain_text("Enter your API key")
    chat.type("A long question")
    expect(page.locator("article.user ~ .error")).to_contain_text("Enter your API key")
    chat.enter_key(keys["ada"])
    expect(page.get_by_label("Model")).to_have_value("private")
    expect(page.get_by_label("Message")).to_have_value("A long question")
    for wrong in ("wrong.key", "ключ"):
        chat.enter_key(wrong)
        expect(chat.last).to_contain_text("This key is not valid")
        expect(page.get_by_role("option")).to_have_count(0)
    chat.enter_key(keys["eve"])
    expect(chat.last).to_contain_text("This key may not use")
    page.reload()
    chat.type("Paris")
    expect(page.locator("article.user ~ .error").last).to_contain_text("This key may not use")
    assert "private" not in page.content()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")

    chat.enter_key(keys["bob"])
    chat.ask("Paris")
    expect(chat.last).to_contain_text("France")
