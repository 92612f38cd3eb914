"""Upload of a code package. The client sends the file list first, then only the files that the node is missing."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final, cast

from distroml.client.code.package import CHUNK_BYTES, Package
from distroml.client.transport.authorization import Throttled
from distroml.client.transport.session import Transport
from distroml.errors import CodeMissing, MethodNotAllowed, NotBuilt, NotFound, Unavailable
from distroml.model import trees

if TYPE_CHECKING:
    from distroml.client import types

ATTEMPTS_PER_NODE: Final = 3
SHORTEST_WAIT_S: Final = 1.0
SLOWEST_BYTES_PER_S: Final = 1024**2
"""The assumed rate at which nodes copy code among themselves before responding, used to extend the timeout."""


async def upload(transport: Transport, package: Package) -> str:
    """Upload a package and return its name. If a node fails midway, continue with the next one."""
    trouble = ""
    for _ in range(ATTEMPTS_PER_NODE * len(transport.urls)):
        response = await _announce(transport, package)
        try:
            if response["missing"]:
                response = await _send(transport, package, response)
        except (CodeMissing, Unavailable) as error:
            trouble = error.detail
            continue
        if not response["missing"]:
            return response["name"]
        trouble = "the node was still missing some files"
    raise Unavailable(
        f"The code could not be sent to any node; last error: {trouble.rstrip('.')}. Submit again."
    )


async def _announce(transport: Transport, package: Package) -> types.Upload:
    """Send a package's file list to a node, which responds with the blobs that it is missing."""
    timeout_s = transport.timeout_s + package.tree.size_bytes / SLOWEST_BYTES_PER_S
    try:
        response = await transport.call(
            "POST", "/api/code", body=trees.encode(package.tree), timeout_s=timeout_s
        )
    except (NotFound, MethodNotAllowed):
        raise NotBuilt(
            "This cluster runs an older version, which takes neither code nor scripts. Upgrade it, or submit an entrypoint "
            "that is on the nodes' path, without code.",
            field="code",
        ) from None
    return cast("types.Upload", response)


async def _send(transport: Transport, package: Package, wanted: types.Upload) -> types.Upload:
    path, left_s = f"/api/code/{wanted['name']}", transport.timeout_s
    while True:
        try:
            return cast(
                "types.Upload", await transport.upload(path, _blobs(package, wanted["missing"]))
            )
        except Throttled as throttled:
            wait_s = max(throttled.retry_after_s, SHORTEST_WAIT_S)
            left_s -= wait_s
            if left_s <= 0:
                raise throttled.refusal from None
            await asyncio.sleep(wait_s)


def _blobs(package: Package, names: Sequence[str]) -> Iterator[bytes]:
    """Yield the request body for the named blobs, combining small files into larger chunks."""
    entries = {entry.blob: entry for entry in package.tree.entries}
    pending = bytearray()
    for name in names:
        pending += trees.blob_header(name, entries[name].size_bytes)
        for chunk in package.contents(entries[name]):
            if len(pending) >= CHUNK_BYTES:
                yield bytes(pending)
                pending.clear()
            pending += chunk
    yield bytes(pending)
