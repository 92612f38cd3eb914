"""A table of pyarrow within a reader's budget: beyond it, it is mapped from a temporary file."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pyarrow as pa

from distroml.runtime.datasets.formats.columns import batches_of
from distroml.runtime.datasets.formats.interface import Chunk

_OPTIONS = pa.ipc.IpcWriteOptions(use_threads=False, allow_64bit=True)


def kept_table(table: pa.Table, chunk: Chunk) -> pa.Table:
    keeper, size_bytes = chunk.keeper, table.get_total_buffer_size()
    is_as_stored = not keeper.unpacked_bytes and size_bytes <= len(chunk.data) + len(chunk.shared)
    if is_as_stored or keeper.stays(size_bytes):
        return table
    batches = batches_of(table)  # if they were joined later, they would be in memory again

    def write_to(sink: Any) -> None:
        with pa.ipc.new_stream(sink, table.schema, options=_OPTIONS) as writer:
            for batch in batches:
                writer.write_batch(batch)

    write_to(counter := pa.MockOutputStream())
    spilled = keeper.spill(
        counter.size(),
        lambda write: write_to(pa.PythonFile(SimpleNamespace(write=write, closed=False), "w")),
    )
    if spilled is None:
        return table
    options = pa.ipc.IpcReadOptions(use_threads=False)
    return pa.ipc.open_stream(pa.py_buffer(spilled.mapped()), options=options).read_all()
