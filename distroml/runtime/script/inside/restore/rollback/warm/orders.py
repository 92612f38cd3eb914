"""What a rank hears from its worker about staying in its process after a failure (``worker.survivors.warm``)."""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Callable
from typing import Final

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.injected import line

HOLD_S: Final = 5.0
"""How long a rank whose connection has failed waits to be held, before the script gets the error as under torchrun."""


class Orders:
    """The reader of the worker's orders. The callbacks run in its thread.

    Args:
        on_arm: the worker would now keep this process after a failure.
        on_discard: all ranks have a process that can continue, so this one is to go dry to its next boundary.
    """

    def __init__(self, on_arm: Callable[[], None], on_discard: Callable[[], None]) -> None:
        self._on_arm, self._on_discard = on_arm, on_discard
        self._held, self._discards = threading.Event(), threading.Event()
        self._released = threading.Event()
        self._variables: dict[str, str] = {}
        with log.unseen():
            path = os.path.join(os.environ[line.DIRECTORY], line.SURVIVOR_ORDERS)
            self._descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        os.set_blocking(self._descriptor, True)
        threading.Thread(target=self._listen, name="distroml-orders", daemon=True).start()

    def await_discard(self, patience_s: float = 0.0) -> bool:
        """If the generation is over or ends within ``patience_s``, wait until the step is discarded and return True.

        The worker kills this process instead if all ranks must restart.
        """
        return self._held.wait(patience_s) and self._discards.wait()

    def await_release(self) -> dict[str, str]:
        """Block until this process is a rank again, and return the environment variables of its new generation."""
        self._released.wait()
        for event in (self._held, self._discards, self._released):
            event.clear()
        return self._variables

    def _listen(self) -> None:
        with open(self._descriptor, "rb") as pipe:
            for order, variables in map(json.loads, pipe):
                if order == line.ARM:
                    self._on_arm()
                elif order == line.HOLD:
                    self._held.set()
                elif order == line.DISCARD:
                    self._on_discard()
                    self._discards.set()
                elif order == line.RELEASE:
                    self._variables = variables
                    self._released.set()
        if self._held.is_set():  # its worker is gone, and nobody else would end it
            os._exit(1)
