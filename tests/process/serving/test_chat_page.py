"""The chat page shows Markdown and reasoning, and runs nothing that a model says."""

import pytest
from playwright.sync_api import expect

import kvstore
from kvstore.models import Registry
from scripts.common.browser import CHROMIUM, running_browser
from tests.support.model_services import publish, services

SAID = (
    "<think> Let me see. </think> **Japan** <img src=x onerror=alert(1)> [bad](javascript:alert(1))"
    " ![picture](/health) [good](/health)"
)


@pytest.mark.skipif(CHROMIUM is None, reason="there is no chromium on PATH")
def test_an_answer_is_markdown_without_html(cluster, tmp_path):
    with kvstore.connect(cluster.url) as db:
        publish(Registry(db), "writer", Tokyo=SAID, data="data:")
    with services(cluster.url, tmp_path) as run, running_browser() as browser:
        run.replica("writer")
        page = browser.new_page()
        page.set_default_timeout(60_000)
        expect.set_options(timeout=60_000)
        page.goto(run.gateway().url)
        page.get_by_label("Model").select_option("writer")
        page.get_by_label("Message").fill("Tokyo")
        page.get_by_label("Message").press("Enter")
        answer = page.locator("article.assistant")
        expect(answer.locator("a")).to_have_text(["picture", "good"])
        expect(answer.locator("strong")).to_have_text("Japan")
        expect(answer.locator("details div")).to_have_text("Let me see.")
        expect(answer).to_contain_text("<img src=x")
        expect(answer.locator("img")).to_have_count(0)
