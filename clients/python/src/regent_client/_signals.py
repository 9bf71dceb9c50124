"""Turns the first SIGTERM or SIGINT into an orderly stop. The second one ends the process."""

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator, Sequence

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


def unhandled() -> list[signal.Signals]:
    """Returns the signals that this thread can take, and that the program neither handles nor ignores."""
    if threading.current_thread() is not threading.main_thread():
        return []
    defaults = (signal.SIG_DFL, signal.default_int_handler)
    return [number for number in STOP_SIGNALS if signal.getsignal(number) in defaults]


@contextlib.contextmanager
def stopping_at(numbers: Sequence[signal.Signals], stop: Callable[[], None]) -> Iterator[None]:
    """Handles signals during the block, and restores their former handlers afterwards."""
    former = {number: signal.getsignal(number) for number in numbers}
    pid = os.getpid()
    is_stopping = False

    def restore() -> None:
        for number, handler in former.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)

    def handle(number: int, _: object) -> None:
        nonlocal is_stopping
        if os.getpid() != pid:
            # A forked child has no agent, and must obey `Process.terminate` of `multiprocessing`.
            restore()
            signal.raise_signal(number)
        elif is_stopping:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
            os._exit(128 + number)  # the first process of a container survives a signal without a handler
        else:
            is_stopping = True
            stop()

    for number in numbers:
        signal.signal(number, handle)
    try:
        yield
    finally:
        restore()
