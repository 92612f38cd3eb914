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
from distroml.runtime.storage.stores.objects import (
    Kind,
    Refused,
)

LISTED_AT_ONCE = 1000
"""S3's limit per request."""
SINGLE_AT_ONCE = 16

_GONE = ("NoSuchKey", "NoSuchVersion")
_log = logging.getLogger(__name__)


class Removal:
    """Deletes objects of one bucket.

    Args:
        do: sends a request for the bucket.
        told: the store's name in messages.
    """

    def __init__(self, do: Callable[..., Awaitable[dict[str, Any]]], told: str) -> None:
        self._do, self._told = do, told
        self._takes_lists = True
        self._keeps_versions = False

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete the objects; a missing one is not an error.

        Raises:
            Refused: a request failed.
            StoreError: the server names an object that it did not delete.
        """
        for begin in range(0, len(keys), LISTED_AT_ONCE):
            some = keys[begin : begin + LISTED_AT_ONCE]
            if not (self._takes_lists and await self._delete_list(some)):
                await self._delete_singly(some)

    async def _delete_list(self, keys: Sequence[str]) -> bool:
        """Delete in bulk. False if the server rejects bulk deletes."""
        objects = [{"Key": key} for key in keys]
        try:
            answer = await self._do("delete_objects", Delete={"Objects": objects})
        except Refused as refused:
            if refused.failure.kind is not Kind.REFUSED:
                raise
            _log.info("%s: %s; deleting one by one", self._told, refused.failure.detail)
            self._takes_lists = False
            return False
        for error in answer.get("Errors", ()):
            if error.get("Code") not in _GONE:
                raise StoreError(
                    f"{self._told} did not delete {error.get('Key')!r}: {error.get('Code')}.",
                    path=str(error.get("Key")),
                )
        self._look_for_versions(answer.get("Deleted", ()))
        return True

    async def _delete_singly(self, keys: Sequence[str]) -> None:
        for begin in range(0, len(keys), SINGLE_AT_ONCE):
            async with asyncio.TaskGroup() as group:
                for key in keys[begin : begin + SINGLE_AT_ONCE]:
                    group.create_task(self._delete_one(key))

    async def _delete_one(self, key: str) -> None:
        try:
            self._look_for_versions([await self._do("delete_object", Key=key)])
        except Refused as refused:
            if refused.failure.kind is not Kind.MISSING:
                raise

    def _look_for_versions(self, deleted: Sequence[dict[str, Any]]) -> None:
        """Warn once if the bucket is versioned, since deleting then frees no space."""
        if not self._keeps_versions and any(one.get("DeleteMarker") for one in deleted):
            self._keeps_versions = True
            _log.warning(
                "%s keeps old versions, so deleted checkpoints still take room: give the bucket a lifecycle rule that "
                "removes noncurrent versions",
                self._told,
            )
