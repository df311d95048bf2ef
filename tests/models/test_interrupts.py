"""Ctrl-C ends a transfer, also if the network has gone silent."""

import signal
import threading

import pytest

from kvstore.models import Registry
from tests.support.model_files import Watched
from tests.support.waiting import WAIT_S


class GoesSilent:
    """A client whose first request for a part gets Ctrl-C, and then none gets an answer."""

    def __init__(self, db):
        self._db = db
        self._is_silent = False
        self.ended = threading.Event()
        self.waited_in_vain = False

    def __getattr__(self, name):
        found = getattr(self._db, name)
        if name not in ("get", "put", "open", "delete"):
            return found

        def call(key, *arguments, **options):
            if key.startswith("model-files:parts/") and not self._is_silent:
                self._is_silent = True
                signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
            if self._is_silent and not self.ended.wait(WAIT_S):
                self.waited_in_vain = True
            return found(key, *arguments, **options)

        return call


@pytest.mark.usefixtures("interrupts")
@pytest.mark.parametrize("transfer", ["publish", "download"])
def test_ctrl_c_does_not_wait_for_the_network(models, db, tmp_path, transfer):
    models.publish("m", {"weights": b"1"})
    network = GoesSilent(db)
    silent = Registry(network, cache=tmp_path / "cache")
    with pytest.raises(KeyboardInterrupt):
        silent.publish("m", {"f": b"2"}) if transfer == "publish" else silent.download("m", 1)
    network.ended.set()
    assert not network.waited_in_vain


def test_a_program_that_publishes_after_ctrl_c_waits_for_the_clean_up(models, db):
    models.publish("m", {"weights": b"1"})
    threads = {}
    watched = Watched(db, lambda call, *_: threads.update({call: threading.current_thread()}))
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        Registry(watched).publish("m", {"weights": b"2"}, keep=1)
    assert threads["delete_many"] is threading.current_thread()
