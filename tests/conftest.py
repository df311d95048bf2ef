"""Settings for all tests."""

import os
import signal

import pytest
from hypothesis import settings

# By default hypothesis fails an example that takes 200 ms, which happens on a busy machine.
# `make test` tries the same examples each time; `make test-all` searches for new ones.
settings.register_profile("quick", deadline=None, max_examples=30, derandomize=True)
settings.register_profile("thorough", deadline=None, max_examples=300)  # `make test-all`
settings.load_profile("quick")

# Each process that imports aiohttp loads the certificates of all public authorities, twice. That is
# a sixth of a node's start, and no test connects to a public server.
os.environ["SSL_CERT_FILE"] = os.devnull


@pytest.fixture
def interrupts():
    """Let SIGINT raise KeyboardInterrupt; programs that a shell starts with ``&`` ignore it."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)
