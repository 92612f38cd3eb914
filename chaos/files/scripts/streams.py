"""Writers that open ``path`` once, before the training, and keep it open. Most of them empty it first."""

from __future__ import annotations

import ctypes
import logging
import logging.handlers
import os

STEPS = 64


class Log:
    mode = "w"

    def __init__(self, path: str) -> None:
        self.file = open(path, self.mode)  # noqa: SIM115

    def write(self, step: int) -> None:
        print(f"step {step};", file=self.file, flush=True)

    def close(self) -> None:
        self.file.close()


class AppendedLog(Log):
    mode = "a"


class Logger:
    def __init__(self, path: str) -> None:
        self.logger = logging.getLogger(os.path.basename(path))
        self.logger.propagate = False
        self.logger.addHandler(self.handler(path))

    def handler(self, path: str) -> logging.Handler:
        return logging.FileHandler(path, mode="w")

    def write(self, step: int) -> None:
        self.logger.warning("step %d;", step)

    def close(self) -> None:
        """Leave the file to ``logging``, which closes it at the exit."""


class RotatingLogger(Logger):
    def handler(self, path: str) -> logging.Handler:
        return logging.handlers.RotatingFileHandler(path, maxBytes=30, backupCount=2)


class Scratch:
    """A folder that each start empties."""

    def __init__(self, path: str) -> None:
        self.path = path
        os.makedirs(path, exist_ok=True)
        for name in os.listdir(path):
            os.remove(f"{path}/{name}")

    def write(self, step: int) -> None:
        with open(f"{self.path}/part-{step}", "w") as file:
            file.write(f"step {step};\n" * 20)

    def close(self) -> None:
        pass


class MappedTensor:
    def __init__(self, path: str) -> None:
        import torch

        self.counts = torch.from_file(path, shared=True, size=STEPS, dtype=torch.int32).zero_()

    def write(self, step: int) -> None:
        self.counts[step] += 1

    def close(self) -> None:
        pass


class MappedArray:
    def __init__(self, path: str) -> None:
        import numpy

        self.counts = numpy.memmap(path, "int32", "w+", shape=(STEPS,))

    def write(self, step: int) -> None:
        self.counts[step] += 1

    def close(self) -> None:
        self.counts.flush()


class ArrowStream:
    def __init__(self, path: str) -> None:
        import pyarrow

        self.file = pyarrow.OSFile(path, "wb")
        self.writer = pyarrow.ipc.new_stream(self.file, pyarrow.schema({"step": pyarrow.uint8()}))

    def write(self, step: int) -> None:
        import pyarrow

        buffers = [None, pyarrow.py_buffer(bytes([step]))]
        column = pyarrow.Array.from_buffers(pyarrow.uint8(), 1, buffers)
        self.writer.write_batch(pyarrow.RecordBatch.from_arrays([column], ["step"]))

    def close(self) -> None:
        self.writer.close()
        self.file.close()


class Lmdb:
    def __init__(self, path: str) -> None:
        import lmdb

        self.store = lmdb.open(path)
        with self.store.begin(write=True) as change:
            change.drop(self.store.open_db(txn=change), delete=False)

    def write(self, step: int) -> None:
        with self.store.begin(write=True) as change:
            change.put(b"%d" % step, b"done")

    def close(self) -> None:
        self.store.close()


class Hdf5:
    def __init__(self, path: str) -> None:
        import h5py

        self.file = h5py.File(path, "w")
        self.file.create_dataset("counts", (STEPS,), "int32")

    def write(self, step: int) -> None:
        self.file["counts"][step] += 1
        self.file.flush()

    def close(self) -> None:
        self.file.close()


class Sqlite:
    def __init__(self, path: str) -> None:
        import sqlite3

        self.database = sqlite3.connect(path, isolation_level=None)
        self.database.execute("CREATE TABLE IF NOT EXISTS steps (step INTEGER)")
        self.database.execute("DELETE FROM steps")

    def write(self, step: int) -> None:
        self.database.execute("INSERT INTO steps VALUES (?)", (step,))

    def close(self) -> None:
        self.database.close()


class CFile:
    def __init__(self, path: str) -> None:
        libc = ctypes.CDLL(None, use_errno=True)
        libc.fopen.restype = ctypes.c_void_p
        self.file = ctypes.c_void_p(libc.fopen(path.encode(), b"w"))
        if not self.file:
            raise OSError(ctypes.get_errno(), "fopen has failed", path)

    def write(self, step: int) -> None:
        libc = ctypes.CDLL(None)
        libc.fputs(b"step %d;\n" % step, self.file)
        libc.fflush(self.file)

    def close(self) -> None:
        """Leave the file to the C library, which closes it at the exit."""
