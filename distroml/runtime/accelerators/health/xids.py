"""Runs the ``xid_events`` process, reads its Xid errors, and restarts it if it fails."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
from collections.abc import Callable, Mapping
from typing import Final

from distroml.runtime.accelerators.health.probing import REAP_LIMIT_S

READER: Final = (sys.executable, "-m", "distroml.runtime.accelerators.health.xid_events")
RESTART_S: Final = 30.0

_log = logging.getLogger("distroml.node")


async def follow_xids(
    bus_ids: Mapping[str, str], environ: Mapping[str, str], take: Callable[[str, int], None]
) -> None:
    """Call ``take`` with the GPU UUID and number of each Xid error, until cancelled.

    Return early if none of the GPUs can be watched.

    Args:
        bus_ids: the PCI address of each GPU to watch, keyed by UUID, or "" if it is unknown.
    """
    while bus_ids:
        try:
            if await _read(bus_ids, environ, take) == 0:
                return
            why = "their reader has ended"
        except OSError as error:
            why = str(error)
        _log.warning("Xid errors are not watched for %.0f s: %s", RESTART_S, why)
        await asyncio.sleep(RESTART_S)


async def _read(
    bus_ids: Mapping[str, str], environ: Mapping[str, str], take: Callable[[str, int], None]
) -> int:
    gpus = (f"{uuid}@{bus_id}" for uuid, bus_id in bus_ids.items())
    pipe = asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(
        *READER, *gpus, stdin=pipe, stdout=pipe, env=environ, start_new_session=True
    )
    assert child.stdout is not None
    try:
        async for line in child.stdout:
            uuid, _, detail = line.decode(errors="replace").strip().partition(" ")
            if detail.isdecimal():
                take(uuid, int(detail))
            else:
                _log.warning("Xid errors of %s are not watched: %s", uuid, detail)
        return await child.wait()
    finally:
        with contextlib.suppress(ProcessLookupError, TimeoutError):
            child.kill()
            await asyncio.wait_for(child.wait(), REAP_LIMIT_S)
