"""Deleting objects, on servers with and without bulk delete.

aiobotocore sends a bulk delete with a modern checksum, which older servers reject because they want
``Content-MD5``. Single deletes need neither, so they are the fallback.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from distroml.errors import StoreError
from distroml.runtime.storage.stores.objects import Kind, Refused

MAX_BULK_KEYS = 1000
"""S3's limit on the number of keys in one bulk delete."""
MAX_PARALLEL_DELETES = 16

_GONE = ("NoSuchKey", "NoSuchVersion")
_log = logging.getLogger(__name__)


class Removal:
    """Deletes objects of one bucket.

    Args:
        do: sends a request for the bucket.
        label: the store's name in messages.
    """

    def __init__(self, do: Callable[..., Awaitable[dict[str, Any]]], label: str) -> None:
        self._do, self._label = do, label
        self._has_bulk_delete = True
        self._keeps_versions = False

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete the objects; a missing one is not an error.

        Raises:
            Refused: a request failed.
            StoreError: the server names an object that it did not delete.
        """
        for begin in range(0, len(keys), MAX_BULK_KEYS):
            batch = keys[begin : begin + MAX_BULK_KEYS]
            if not (self._has_bulk_delete and await self._delete_list(batch)):
                await self._delete_singly(batch)

    async def _delete_list(self, keys: Sequence[str]) -> bool:
        """Delete in bulk. False if the server rejects bulk deletes."""
        objects = [{"Key": key} for key in keys]
        try:
            response = await self._do("delete_objects", Delete={"Objects": objects})
        except Refused as refused:
            if refused.failure.kind is not Kind.REFUSED:
                raise
            _log.info("%s: %s; deleting one by one", self._label, refused.failure.detail)
            self._has_bulk_delete = False
            return False
        for error in response.get("Errors", ()):
            if error.get("Code") not in _GONE:
                raise StoreError(
                    f"{self._label} did not delete {error.get('Key')!r}: {error.get('Code')}.",
                    path=str(error.get("Key")),
                )
        self._warn_if_versioned(response.get("Deleted", ()))
        return True

    async def _delete_singly(self, keys: Sequence[str]) -> None:
        for begin in range(0, len(keys), MAX_PARALLEL_DELETES):
            async with asyncio.TaskGroup() as group:
                for key in keys[begin : begin + MAX_PARALLEL_DELETES]:
                    group.create_task(self._delete_one(key))

    async def _delete_one(self, key: str) -> None:
        try:
            self._warn_if_versioned([await self._do("delete_object", Key=key)])
        except Refused as refused:
            if refused.failure.kind is not Kind.MISSING:
                raise

    def _warn_if_versioned(self, deleted: Sequence[dict[str, Any]]) -> None:
        """Warn once if the bucket is versioned, since deleting then frees no space."""
        if not self._keeps_versions and any(entry.get("DeleteMarker") for entry in deleted):
            self._keeps_versions = True
            _log.warning(
                "%s keeps old versions, so deleted checkpoints still use storage: give the bucket a lifecycle rule that "
                "removes noncurrent versions",
                self._label,
            )
