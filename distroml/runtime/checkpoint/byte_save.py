"""One save of bytes in the background, which asynchronous and blocking code can both wait for."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future

from distroml.runtime.checkpoint.byte_files import ByteFiles, SavedBytes


class ByteSave:
    """Begins at once. The interpreter does not exit before it has ended."""

    def __init__(self, files: ByteFiles, data: bytes, step: int) -> None:
        self._outcome: Future[SavedBytes] = Future()
        self._outcome.set_running_or_notify_cancel()  # a waiter that is cancelled does not end it
        self._told = False
        threading.Thread(
            target=self._save, args=(files, data, step), name="distroml-save", daemon=False
        ).start()

    async def durable(self) -> SavedBytes:
        """The file, once it is durable. Raises StoreError if the save failed."""
        try:
            return await asyncio.wrap_future(self._outcome)
        except Exception:
            self._told = True
            raise

    def wait(self) -> None:
        """Block until it has ended, and raise its error unless it was already reported."""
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
