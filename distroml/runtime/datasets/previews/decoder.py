"""The subprocess that decodes the samples of one preview, under memory and time limits.

It reads a length-prefixed ``Order`` and then the bytes of the spans from stdin, and writes a ``Reply`` to stdout.
"""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import sys
from typing import BinaryIO, Final

import msgspec
import numpy as np
from msgspec import Struct

from distroml.common.decoders import decode_msgpack
from distroml.errors import DistroMLError
from distroml.runtime.datasets import index
from distroml.runtime.datasets.formats.decoding import rows_of
from distroml.runtime.datasets.formats.known import format_named
from distroml.runtime.datasets.previews import showing
from distroml.runtime.datasets.previews.documents import MAX_RESPONSE_BYTES, Preview, PreviewSample
from distroml.runtime.datasets.previews.picking import Pick, Picked

LENGTH_BYTES: Final = 8
_NOBODY: Final = 65534


class Order(Struct, frozen=True, kw_only=True):
    dataset: str
    excerpt: bytes
    picks: list[Pick]
    is_truncated: bool
    memory_bytes: int
    lifetime_s: int


class Reply(Struct, frozen=True):
    preview: Preview | None = None
    problem: str = ""


def preview_of(dataset: str, picked: Picked, fetched: list[bytes]) -> Preview:
    """Build a preview from ``fetched``, the bytes of ``picked.spans``, dropping samples beyond the size limit."""
    excerpt, fields = picked.excerpt, picked.excerpt.summary.fields
    by_span = dict(zip(picked.spans, fetched, strict=True))
    shown: dict[int, PreviewSample] = {}
    for chunk, file in enumerate(excerpt.chunks["file"].tolist()):
        shared = excerpt.shared_span(file)
        rows = rows_of(excerpt, chunk, fetched[chunk], by_span[shared] if shared else b"")
        for pick in (pick for pick in picked.picks if pick.chunk == chunk):
            sample = rows[pick.row]
            shown[pick.id] = PreviewSample(
                id=pick.id,
                file=excerpt.names[file],
                number=pick.number,
                size_bytes=showing.size_of(sample),
                values=showing.values_of(sample, fields),
            )
        del rows  # before the next chunk is decoded
    head = Preview(dataset=dataset, fields=showing.fields_of(fields), samples=[], truncated=False)
    samples = _fitting([shown[pick.id] for pick in picked.picks], head)
    is_whole = len(samples) == len(shown) and len(fields) <= showing.MAX_FIELDS
    truncated = picked.is_truncated or not is_whole
    return msgspec.structs.replace(head, samples=samples, truncated=truncated)


def _fitting(samples: list[PreviewSample], head: Preview) -> list[PreviewSample]:
    sizes = np.cumsum([len(msgspec.json.encode(item)) + 1 for item in (head, *samples)])
    return samples[: int(np.searchsorted(sizes[1:], MAX_RESPONSE_BYTES, "right"))]


def _reply(source: BinaryIO) -> Reply:
    length = int.from_bytes(source.read(LENGTH_BYTES), "little")
    order = decode_msgpack(source.read(length), type=Order)
    signal.alarm(order.lifetime_s)  # exit even if the node has died
    picked = Picked(order.picks, index.decode(order.excerpt), order.is_truncated)
    try:
        format_named(picked.excerpt.summary.format)  # import it while the node fetches
        _confine(order.memory_bytes)
        fetched = [source.read(span.length) for span in picked.spans]
        return Reply(preview_of(order.dataset, picked, fetched))
    except DistroMLError as error:
        return Reply(problem=error.detail)
    except MemoryError:
        return Reply(problem=f"They take more than {order.memory_bytes // 2**20:,} MiB of memory.")


def _confine(memory_bytes: int) -> None:
    """Limit this process's memory and priority, and drop root privileges if possible."""
    for limit, most in ((resource.RLIMIT_DATA, memory_bytes), (resource.RLIMIT_CORE, 0)):
        with contextlib.suppress(ValueError):  # it is lower already
            resource.setrlimit(limit, (most, most))
    os.nice(10)  # heartbeats and training go first
    if os.geteuid() != 0:
        return
    # Libraries import modules lazily, so drop root only if the user "nobody" can read them too.
    with contextlib.suppress(OSError):  # a container may have no other user
        os.setreuid(_NOBODY, 0)
        if all(os.access(path, os.R_OK) for path in (os.__file__, np.__file__, __file__)):
            os.setgroups([])
            os.setgid(_NOBODY)
            os.setuid(_NOBODY)


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.msgpack.encode(_reply(sys.stdin.buffer)))
