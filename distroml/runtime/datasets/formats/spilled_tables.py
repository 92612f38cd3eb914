"""Spills a pyarrow table to a memory-mapped temporary file when it exceeds the reader's memory budget."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, NamedTuple

import pyarrow as pa

from distroml.runtime.datasets.formats.columns import batches_of
from distroml.runtime.datasets.formats.interface import Chunk
from distroml.runtime.datasets.formats.spilling import Spilled
from distroml.runtime.datasets.spooling import WRITE_BYTES

_OPTIONS = pa.ipc.IpcWriteOptions(use_threads=False, allow_64bit=True)


class Kept(NamedTuple):
    """A table, and the region of a temporary file that backs it if it was spilled."""

    table: pa.Table
    spilled: Spilled | None = None
    address: int = 0
    """The memory address at which ``spilled`` is mapped."""

    def file_of(self, buffer: pa.Buffer) -> Spilled | None:
        return self.spilled and self.spilled.part(buffer.address - self.address, buffer.size)


def kept_table(table: pa.Table, chunk: Chunk) -> Kept:
    """Keep a decoded table in memory if the chunk's budget allows, and otherwise spill it."""
    keeper, size_bytes = chunk.keeper, table.get_total_buffer_size()
    is_as_stored = not keeper.unpacked_bytes and size_bytes <= len(chunk.data) + len(chunk.shared)
    if is_as_stored or keeper.stays(size_bytes):
        return Kept(table)
    batches = batches_of(table)  # combining them later would copy them back into memory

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
        return Kept(table)
    whole = pa.py_buffer(spilled.mapped())
    mapped = pa.ipc.open_stream(whole, options=pa.ipc.IpcReadOptions(use_threads=False)).read_all()
    return Kept(_with_thin_columns(mapped), spilled, whole.address)


def _with_thin_columns(mapped: pa.Table) -> pa.Table:
    """Copy the smallest columns into memory, up to the size that one access to a mapped column would page in."""
    columns, left_bytes = mapped.columns, WRITE_BYTES
    sizes = [column.get_total_buffer_size() for column in columns]
    for at in sorted(range(len(columns)), key=sizes.__getitem__):
        if (left_bytes := left_bytes - sizes[at]) < 0:
            break
        copies = [chunk.copy_to(pa.default_cpu_memory_manager()) for chunk in columns[at].chunks]
        columns[at] = pa.chunked_array(copies, columns[at].type)
    return pa.Table.from_arrays(columns, schema=mapped.schema)
