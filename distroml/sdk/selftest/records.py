"""What the programs print for the client, one line each, and how a job ended."""

from __future__ import annotations

from typing import Final, TypeVar

import msgspec
from msgspec import Struct

MARK: Final = "selftest-record "
"""As in ``programs.process``, which needs torch."""
SUM_CHOICE: Final = "Sums between hosts are "
"""Begins a line that the runtime logs."""


class Record(Struct, frozen=True, kw_only=True, tag_field="kind", tag=str.lower):
    rank: int = 0


class Probe(Record, frozen=True, kw_only=True):
    private: tuple[str, ...] = ()
    """Names of its host and user, which error texts may have."""
    processor: str = ""
    python: str = ""
    torch: str = ""
    nccl: str = ""
    shared_bytes: int = 0
    locked_bytes: int | None = None
    """None: no limit."""
    has_rdma: bool = False
    has_accelerate: bool = False
    gpu: str = ""
    digests: dict[str, str] = {}
    unstable: tuple[str, ...] = ()
    """Kernels that gave other bits the second time."""
    errors: dict[str, float] = {}
    """Of each kernel, relative to the host's result in float64."""
    error: str = ""


class Sum(Record, frozen=True, kw_only=True):
    name: str
    seconds: float
    is_right: bool
    machine: str = ""


class Generation(Record, frozen=True, kw_only=True):
    ranks: int


class Start(Record, frozen=True, kw_only=True):
    """A script runs from its top."""


class SumChoice(Record, frozen=True, kw_only=True):
    """How the runtime adds up gradients between hosts."""

    is_hierarchical: bool


class Kill(Record, frozen=True, kw_only=True):
    moment: str


class Holdings(Record, frozen=True, kw_only=True):
    process: str
    generation: int
    held: dict[str, int]


class Weights(Record, frozen=True, kw_only=True):
    digest: str


class Speed(Record, frozen=True, kw_only=True):
    step_s: float
    peak_bytes: int


_Kind = TypeVar("_Kind", bound=Record)
_DECODER: Final = msgspec.json.Decoder(
    Probe | Sum | Generation | Start | Kill | Holdings | Weights | Speed
)


def record_in(line: str, rank: int) -> Record | None:
    """None for any other line, and for one that was cut off."""
    if line.startswith(SUM_CHOICE):
        return SumChoice(rank=rank, is_hierarchical=line.startswith(f"{SUM_CHOICE}hierarchical"))
    if not line.startswith(MARK):
        return None
    try:
        found: Record = _DECODER.decode(line.removeprefix(MARK))
    except msgspec.DecodeError:
        return None
    return msgspec.structs.replace(found, rank=rank)


class Outcome(Struct, frozen=True, kw_only=True):
    """A job that has ended, or that was given up."""

    job_id: str
    problem: str = ""
    """Empty if it completed."""
    digest: str = ""
    failures: int = 0
    records: tuple[Record, ...] = ()

    def all(self, kind: type[_Kind]) -> list[_Kind]:
        return [one for one in self.records if isinstance(one, kind)]
