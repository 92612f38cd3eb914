"""Ways to write a whole file. Each stores ``data`` at ``path``, and calls ``midway`` while the file is unfinished.

The same data gives the same bytes. Libraries are imported at their first use, since most scripts need only a few.
"""

from __future__ import annotations

import ctypes
import gzip
import os
import pickle
import subprocess
from collections.abc import Callable
from typing import Any

Midway = Callable[[], None]


def _go_on() -> None:
    pass


def content(name: str, step: int, size: int = 600) -> bytes:
    """Return text that no other file and no other step has."""
    line = f"{step} is the step of {name}\n".encode()
    return (line * (size // len(line) + 1))[:size]


class _Pause:
    """An object that calls a function while it is pickled, and is loaded as 0."""

    def __init__(self, midway: Midway) -> None:
        self._midway = midway

    def __reduce__(self) -> tuple[Any, ...]:
        self._midway()
        return int, ()


def _halves(data: bytes) -> tuple[bytes, bytes]:
    return data[: len(data) // 2], data[len(data) // 2 :]


def _tensor(data: bytes) -> Any:
    import torch

    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _table(data: bytes) -> Any:
    import pyarrow

    # pyarrow.array would import pandas, which takes a second.
    column = pyarrow.Array.from_buffers(pyarrow.uint8(), len(data), [None, pyarrow.py_buffer(data)])
    return pyarrow.Table.from_arrays([column], ["data"])


def _remove(path: str) -> None:
    if os.path.exists(path):
        os.remove(path)


def as_text(path: str, data: bytes, midway: Midway = _go_on) -> None:
    first, second = _halves(data)
    with open(path, "w") as file:
        file.write(first.decode())
        file.flush()
        midway()
        file.write(second.decode())


def as_pickle(path: str, data: bytes, midway: Midway = _go_on) -> None:
    with open(path, "wb") as file:
        pickle.dump({"data": data, "pause": _Pause(midway)}, file)


def as_gzip(path: str, data: bytes, midway: Midway = _go_on) -> None:
    with gzip.GzipFile(path, "wb", mtime=0) as file:
        file.write(data)
        midway()


def with_descriptor(path: str, data: bytes, midway: Midway = _go_on) -> None:
    """Write over the old bytes without emptying the file first."""
    first, second = _halves(data)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    os.write(descriptor, first)
    midway()
    os.write(descriptor, second)
    os.ftruncate(descriptor, len(data))
    os.close(descriptor)


def with_numpy(path: str, data: bytes, midway: Midway = _go_on) -> None:
    import numpy

    with open(path, "wb") as file:
        midway()
        numpy.save(file, numpy.frombuffer(data, numpy.uint8))


def with_torch(path: str, data: bytes, midway: Midway = _go_on) -> None:
    import torch

    torch.save({"data": _tensor(data), "pause": _Pause(midway)}, path)


def with_jit(path: str, data: bytes, midway: Midway = _go_on) -> None:
    import torch

    module = torch.nn.Identity()
    module.register_buffer("data", _tensor(data))
    traced = torch.jit.trace(module, torch.ones(1), check_trace=False)  # type: ignore[no-untyped-call,unused-ignore]
    midway()
    traced.save(path)


def with_safetensors(path: str, data: bytes, midway: Midway = _go_on) -> None:
    from safetensors.torch import save_file

    midway()
    save_file({"data": _tensor(data)}, path)


def as_parquet(path: str, data: bytes, midway: Midway = _go_on) -> None:
    from pyarrow.parquet import ParquetWriter

    first, second = map(_table, _halves(data))
    with ParquetWriter(path, first.schema) as writer:
        writer.write_table(first)
        midway()
        writer.write_table(second)


def as_arrow(path: str, data: bytes, midway: Midway = _go_on) -> None:
    import pyarrow

    table = _table(data)
    with pyarrow.OSFile(path, "wb") as file, pyarrow.ipc.new_file(file, table.schema) as writer:
        writer.write_table(table)
        midway()


def with_h5py(path: str, data: bytes, midway: Midway = _go_on) -> None:
    import h5py
    import numpy

    with h5py.File(path, "w") as file:
        file["data"] = numpy.frombuffer(data, numpy.uint8)
        midway()


def with_lmdb(path: str, data: bytes, midway: Midway = _go_on) -> None:
    import lmdb

    _remove(path)
    with lmdb.open(path, subdir=False, lock=False) as store, store.begin(write=True) as change:
        change.put(b"data", data)
        midway()


def with_sqlite(path: str, data: bytes, midway: Midway = _go_on) -> None:
    import sqlite3

    _remove(path)
    database = sqlite3.connect(path)
    database.execute("CREATE TABLE saves (data BLOB)")
    midway()
    database.execute("INSERT INTO saves VALUES (?)", (data,))
    database.commit()
    database.close()


def with_shell(path: str, data: bytes, midway: Midway = _go_on) -> None:
    first, second = _halves(data)
    subprocess.run(f"cat > '{path}'", shell=True, input=first, check=True)
    midway()
    subprocess.run(f"cat >> '{path}'", shell=True, input=second, check=True)


def with_c(path: str, data: bytes, midway: Midway = _go_on) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.fopen.restype = ctypes.c_void_p
    first, second = _halves(data)
    if not (file := ctypes.c_void_p(libc.fopen(path.encode(), b"w"))):
        raise OSError(ctypes.get_errno(), "fopen has failed", path)
    has_failed = libc.fputs(first, file) < 0 or libc.fflush(file)
    midway()
    if has_failed or libc.fputs(second, file) < 0 or libc.fclose(file):
        raise OSError(ctypes.get_errno(), "a write has failed", path)


def step_in(path: str) -> int:
    """Load what `as_pickle` or `with_torch` has written, and return its step, or -1 if it is damaged."""
    try:
        if path.removesuffix(".old").endswith(".pt"):
            import torch

            data = bytes(torch.load(path, weights_only=False)["data"][:16].tolist())
        else:
            with open(path, "rb") as file:
                data = pickle.load(file)["data"]
    except (OSError, EOFError, RuntimeError, pickle.UnpicklingError):
        return -1
    return int(data.split()[0])
