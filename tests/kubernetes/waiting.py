"""Checks with a time limit, and threads whose errors fail a situation."""

import threading
import time
import traceback
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

POLL_SECONDS = 0.5


class CheckError(Exception):
    """Something that must hold does not."""


def check(claim: str, holds: object) -> None:
    if not holds:
        raise CheckError(f"not true: {claim}")


def wait_until(claim: str, seconds: float, condition: Callable[[], T | None]) -> T:
    """Returns the first true value of the condition."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise CheckError(f"not true within {seconds:.0f} s: {claim}")
        time.sleep(POLL_SECONDS)
    return value


def hold(claim: str, seconds: float, condition: Callable[[], object]) -> None:
    """Fails as soon as the condition is false."""
    began = time.monotonic()
    while (elapsed := time.monotonic() - began) < seconds:
        if not condition():
            raise CheckError(f"no longer true after {elapsed:.0f} s: {claim}")
        time.sleep(POLL_SECONDS)


class Threads:
    """The background work of one situation. A thread that dies must not let a check pass."""

    def __init__(self) -> None:
        self.stopping = threading.Event()
        self.errors: list[str] = []

    def start(self, work: Callable[[], None]) -> threading.Thread:
        def run() -> None:
            try:
                work()
            except Exception as error:
                if not self.stopping.is_set():
                    traceback.print_exc()  # At once: the situation may now wait in vain.
                    self.errors.append(f"a thread of the test has died: {error!r}")

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def repeat(self, seconds: float, work: Callable[[], None]) -> None:
        def run() -> None:
            while not self.stopping.wait(seconds):
                work()

        self.start(run)
