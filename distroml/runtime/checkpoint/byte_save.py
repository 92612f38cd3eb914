"""Background saving of a byte checkpoint, which both async and blocking code can wait for."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future

from distroml.runtime.checkpoint.byte_files import ByteFiles, SavedBytes


class ByteSave:
    """A save of a byte checkpoint that runs in a background thread.

    The thread starts on construction, and the interpreter does not exit until it finishes.
    """

    def __init__(self, files: ByteFiles, data: bytes, step: int) -> None:
        self._outcome: Future[SavedBytes] = Future()
        self._outcome.set_running_or_notify_cancel()  # cancelling a waiter must not cancel the save
        self._told = False
        threading.Thread(
            target=self._save, args=(files, data, step), name="distroml-save", daemon=False
        ).start()

    async def durable(self) -> SavedBytes:
        """Wait until the file is durable and return it. Raises StoreError if the save failed."""
        try:
            return await asyncio.wrap_future(self._outcome)
        except Exception:
            self._told = True
            raise

    def wait(self) -> None:
        """Block until the save finishes, and raise its error unless that was already raised."""
        if (error := self._outcome.exception()) and not self._told:
            self._told = True
            raise error

    def _save(self, files: ByteFiles, data: bytes, step: int) -> None:
        try:
            saved = files.write(data, step)
            files.prune(saved)
        except Exception as error:
            self._outcome.set_exception(error)
        else:
            self._outcome.set_result(saved)
