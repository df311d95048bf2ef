"""The cluster and the clients of the model services."""

import pytest

import kvstore
from tests.support.waiting import WAIT_S


@pytest.fixture(scope="module")
def url(cluster):
    """The address of the cluster, with timeouts that do not expire on a busy machine."""
    return f"{cluster.url}/?timeout={WAIT_S}&connect_timeout={WAIT_S}"


@pytest.fixture
def openai(monkeypatch):
    """The package. Its import takes a second, which only the tests that use it should pay."""
    monkeypatch.delenv("SSL_CERT_FILE")  # the package refuses an empty one
    import openai

    return openai


@pytest.fixture
def db(url):
    with kvstore.connect(url) as client:
        yield client


@pytest.fixture
def browser():
    from tests.support.browser import CHROMIUM, running_browser

    if CHROMIUM is None:
        pytest.skip("there is no chromium on PATH")
    with running_browser() as running:
        yield running


@pytest.fixture
def expect():
    from playwright.sync_api import expect

    expect.set_options(timeout=60_000)
    return expect
