"""Runs a blocking call on a thread, so that the caller can stop waiting for it."""

from collections.abc import Callable
from concurrent.futures import Future
from threading import Thread


def on_daemon_thread[T](work: Callable[[], T], name: str) -> Future[T]:
    """Call `work` on a new thread. An executor's thread would delay the end of the program."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    Thread(target=run, name=name, daemon=True).start()
    return future
