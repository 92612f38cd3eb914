"""Creates a preview on a node by fetching chunks in threads and piping them to a decoder subprocess."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import sys
from asyncio.subprocess import PIPE, Process
from concurrent.futures import Executor
from typing import Final

import msgspec

from distroml.common.decoders import decode_msgpack
from distroml.common.text.printable import printable
from distroml.errors import UNDECODABLE, DataAway, InvalidDataset
from distroml.runtime.datasets.index import Index, Span, encode
from distroml.runtime.datasets.previews import decoder
from distroml.runtime.datasets.previews.documents import MAX_RESPONSE_BYTES, Preview, Wanted
from distroml.runtime.datasets.previews.picking import Picked, pick
from distroml.runtime.datasets.stores.interface import Supply

FETCH_LIMIT_S = 20.0
DECODE_LIMIT_S = 20.0
MEMORY_LIMIT_BYTES = 3 * 2**30
FETCHES_AT_ONCE: Final = 8

_PIECE_BYTES: Final = 2**20
"""The size of each pipe write, so that the event loop never copies a large chunk at once."""
_INHERITED: Final = (
    *("PATH", "HOME", "LANG", "LC_ALL", "LD_LIBRARY_PATH"),
    *("PYTHONPATH", "PYTHONHOME", "PYTHONUSERBASE", "PYTHONPYCACHEPREFIX"),
)
"""The environment variables that the decoder inherits: enough to start Python, and no credentials."""
# Threads and pools of memory would count against the limit without being used.
_LOW_MEMORY_ENV: Final = {
    "OPENBLAS_NUM_THREADS": "1",
    "OMP_NUM_THREADS": "1",
    "ARROW_DEFAULT_MEMORY_POOL": "system",
}


async def make_preview(
    dataset: str, index: Index, supply: Supply, wanted: Wanted, threads: Executor
) -> Preview:
    """Select, fetch and decode samples of a dataset for display.

    Raises ``InvalidDataset`` if decoding fails or exceeds a limit. Errors from ``pick`` and ``supply`` propagate.
    """
    picked, order = await asyncio.to_thread(_prepared, dataset, index, wanted)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", decoder.__name__),
        stdin=PIPE,
        stdout=PIPE,
        stderr=PIPE,
        env={name: os.environ[name] for name in _INHERITED if name in os.environ} | _LOW_MEMORY_ENV,
    )
    try:
        assert process.stdin
        process.stdin.write(len(order).to_bytes(decoder.LENGTH_BYTES, "little") + order)
        reply = await _decoded(process, await _fetched(dataset, supply, picked.spans, threads))
    finally:
        with contextlib.suppress(ProcessLookupError):
            if process.returncode is None:
                process.kill()
        await process.communicate()
    if reply.preview is None:
        raise InvalidDataset(f"These samples of {dataset} cannot be shown. {reply.problem}")
    return reply.preview


def _prepared(dataset: str, index: Index, wanted: Wanted) -> tuple[Picked, bytes]:
    picked = pick(index, wanted)
    order = decoder.Order(
        dataset=dataset,
        excerpt=encode(picked.excerpt),
        picks=picked.picks,
        is_truncated=picked.is_truncated,
        memory_bytes=MEMORY_LIMIT_BYTES,
        lifetime_s=math.ceil(FETCH_LIMIT_S + DECODE_LIMIT_S) + 1,
    )
    return picked, msgspec.msgpack.encode(order)


async def _fetched(
    dataset: str, supply: Supply, spans: list[Span], threads: Executor
) -> list[bytes]:
    semaphore = asyncio.Semaphore(FETCHES_AT_ONCE)

    async def fetch(span: Span) -> bytes:
        async with semaphore:
            return await asyncio.get_running_loop().run_in_executor(threads, supply.fetch, span)

    fetches = [asyncio.create_task(fetch(span)) for span in spans]
    try:
        return await asyncio.wait_for(asyncio.gather(*fetches), FETCH_LIMIT_S)
    except TimeoutError:
        raise DataAway(
            f"The files of {dataset} did not arrive within {FETCH_LIMIT_S:.0f} s. Try again, or with fewer samples."
        ) from None
    finally:
        for task in fetches:
            task.cancel()


async def _decoded(process: Process, fetched: list[bytes]) -> decoder.Reply:
    assert process.stdout
    assert process.stderr
    try:
        async with asyncio.timeout(DECODE_LIMIT_S):
            _, output, errors = await asyncio.gather(
                _send(process, fetched), _last(process.stdout), _last(process.stderr)
            )
            code = await process.wait()
    except TimeoutError:
        return decoder.Reply(problem=f"Decoding takes more than {DECODE_LIMIT_S:.0f} s; try fewer.")
    with contextlib.suppress(*UNDECODABLE):
        return decode_msgpack(output, type=decoder.Reply)
    last_error = printable(errors.decode(errors="replace").strip().rpartition("\n")[2][:300])
    return decoder.Reply(
        problem=f"The process that decodes them ended: {last_error or f'code {code}'}."
    )


async def _send(process: Process, fetched: list[bytes]) -> None:
    assert process.stdin
    with contextlib.suppress(ConnectionError):  # the decoder exited, and its output has the reason
        for data in fetched:
            for at in range(0, len(data), _PIECE_BYTES):
                process.stdin.write(data[at : at + _PIECE_BYTES])
                await process.stdin.drain()
    process.stdin.close()


async def _last(stream: asyncio.StreamReader) -> bytes:
    """Read a stream to its end and return a bounded tail, large enough for any valid response."""
    data = b""
    while piece := await stream.read(_PIECE_BYTES):
        data = (data + piece)[-2 * MAX_RESPONSE_BYTES :]
    return data
