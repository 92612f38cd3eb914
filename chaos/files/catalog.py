"""The writers that a script is composed of. Their code is in ``scripts``."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct


class Shape(StrEnum):
    """How a writer is called. The value is its module."""

    FORMAT = "formats"
    UPDATE = "updates"
    STREAM = "streams"


class Writer(Struct, frozen=True):
    shape: Shape
    name: str
    suffix: str
    library: str
    """The code that reaches the file."""
    appends: bool = False
    """Whether it only ever adds lines, so that no restart loses one."""

    def __str__(self) -> str:
        return f"{self.shape}.{self.name}"


PYTHON = "python"
QUEUE, REQUESTS, REPORTS = "take_shard", "serve_request", "report_in_folder"
SCORES = ("score_in_place", "score_by_rewriting", "score_by_renaming")
WRITERS = {
    writer.name: writer
    for writer in (
        Writer(Shape.FORMAT, "as_text", ".txt", PYTHON),
        Writer(Shape.FORMAT, "as_pickle", ".pkl", PYTHON),
        Writer(Shape.FORMAT, "as_gzip", ".gz", PYTHON),
        Writer(Shape.FORMAT, "with_descriptor", ".dat", PYTHON),
        Writer(Shape.FORMAT, "with_numpy", ".npy", "numpy"),
        Writer(Shape.FORMAT, "with_torch", ".pt", "torch"),
        Writer(Shape.FORMAT, "with_jit", ".pt", "torch"),
        Writer(Shape.FORMAT, "with_safetensors", ".safetensors", "safetensors"),
        Writer(Shape.FORMAT, "as_parquet", ".parquet", "pyarrow"),
        Writer(Shape.FORMAT, "as_arrow", ".arrow", "pyarrow"),
        Writer(Shape.FORMAT, "with_h5py", ".h5", "h5py"),
        Writer(Shape.FORMAT, "with_lmdb", ".mdb", "lmdb"),
        Writer(Shape.FORMAT, "with_sqlite", ".db", "sqlite"),
        Writer(Shape.FORMAT, "with_shell", ".out", "shell"),
        Writer(Shape.FORMAT, "with_c", ".bin", "c"),
        Writer(Shape.UPDATE, "append", ".log", PYTHON, appends=True),
        Writer(Shape.UPDATE, "append_with_shell", ".log", "shell", appends=True),
        Writer(Shape.UPDATE, "append_with_c", ".csv", "c", appends=True),
        Writer(Shape.UPDATE, REPORTS, "", PYTHON),
        Writer(Shape.UPDATE, "insert_with_sqlite", ".db", "sqlite"),
        Writer(Shape.UPDATE, "count_with_lmdb", "", "lmdb"),
        Writer(Shape.UPDATE, "count_with_h5py", ".h5", "h5py"),
        Writer(Shape.UPDATE, QUEUE, "", PYTHON),
        Writer(Shape.UPDATE, REQUESTS, ".txt", PYTHON),
        *(Writer(Shape.UPDATE, name, ".json", PYTHON) for name in SCORES),
        Writer(Shape.STREAM, "Log", ".log", PYTHON),
        Writer(Shape.STREAM, "AppendedLog", ".csv", PYTHON, appends=True),
        Writer(Shape.STREAM, "Logger", ".log", PYTHON),
        Writer(Shape.STREAM, "RotatingLogger", ".log", PYTHON),
        Writer(Shape.STREAM, "Scratch", "", PYTHON),
        Writer(Shape.STREAM, "MappedTensor", ".bin", "torch"),
        Writer(Shape.STREAM, "MappedArray", ".bin", "numpy"),
        Writer(Shape.STREAM, "ArrowStream", ".arrows", "pyarrow"),
        Writer(Shape.STREAM, "Lmdb", "", "lmdb"),
        Writer(Shape.STREAM, "Hdf5", ".h5", "h5py"),
        Writer(Shape.STREAM, "Sqlite", ".db", "sqlite"),
        Writer(Shape.STREAM, "CFile", ".log", "c"),
    )
}
FORMATS = tuple(name for name, writer in WRITERS.items() if writer.shape is Shape.FORMAT)
USUAL = {name for name, writer in WRITERS.items() if writer.library == PYTHON} | {"with_numpy", "with_torch", "with_safetensors"}  # fmt: skip
"""The writers that most training scripts get by with."""
LOADABLE = ("as_pickle", "with_torch")
"""The formats from which a script can resume."""
ROTATIONS = {"Overwritten": 1, "BackedUp": 2, "Remembered": 2, "Listed": 3, "Linked": 2, "HardLinked": 2}  # fmt: skip
"""The ways to keep checkpoints, each with the most saves that it has at a time."""
LINKING = ("Linked", "HardLinked")
