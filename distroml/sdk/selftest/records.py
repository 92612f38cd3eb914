"""The one-line records that the self-test's programs print for the client, and the outcome of a job."""

from __future__ import annotations

from typing import Final, TypeVar

import msgspec
from msgspec import Struct

from distroml.common.decoders import JsonDecoder

MARK: Final = "selftest-record "
"""The prefix of a record's line. It duplicates the one in ``programs.process``, which imports torch."""
SUM_CHOICE: Final = "Sums between hosts are "
"""The prefix of the runtime's log line that states how gradients are summed between hosts."""


class Record(Struct, frozen=True, kw_only=True, tag_field="kind", tag=str.lower):
    rank: int = 0


class Probe(Record, frozen=True, kw_only=True):
    """One rank's description of its host, and the results of the test kernels on its device."""

    private: tuple[str, ...] = ()
    """The host and user names, to be redacted from error messages."""
    processor: str = ""
    python: str = ""
    torch: str = ""
    nccl: str = ""
    shared_bytes: int = 0
    locked_bytes: int | None = None
    """The limit on locked memory, or None if it is unlimited."""
    has_rdma: bool = False
    has_accelerate: bool = False
    gpu: str = ""
    digests: dict[str, str] = {}
    unstable: tuple[str, ...] = ()
    """The kernels whose result differed between two runs."""
    errors: dict[str, float] = {}
    """The error of each kernel, relative to the CPU's result in float64."""
    error: str = ""


class Sum(Record, frozen=True, kw_only=True):
    name: str
    seconds: float
    is_right: bool
    machine: str = ""


class Generation(Record, frozen=True, kw_only=True):
    ranks: int


class Start(Record, frozen=True, kw_only=True):
    """A record that a script's process has started."""


class SumChoice(Record, frozen=True, kw_only=True):
    """How the runtime adds up gradients between hosts."""

    is_hierarchical: bool


class Kill(Record, frozen=True, kw_only=True):
    moment: str


class Holdings(Record, frozen=True, kw_only=True):
    """A process's resource usage (memory, open files and threads) in one generation, for detecting leaks."""

    process: str
    generation: int
    held: dict[str, int]


class Weights(Record, frozen=True, kw_only=True):
    digest: str


class Speed(Record, frozen=True, kw_only=True):
    step_s: float
    peak_bytes: int


_Kind = TypeVar("_Kind", bound=Record)
_DECODER: Final = JsonDecoder(Probe | Sum | Generation | Start | Kill | Holdings | Weights | Speed)


def record_in(line: str, rank: int) -> Record | None:
    """Parse a log line into a record. Return None if the line is not a record or is truncated."""
    if line.startswith(SUM_CHOICE):
        return SumChoice(rank=rank, is_hierarchical=line.startswith(f"{SUM_CHOICE}hierarchical"))
    if not line.startswith(MARK):
        return None
    try:
        record: Record = _DECODER.decode(line.removeprefix(MARK))
    except msgspec.DecodeError:
        return None
    return msgspec.structs.replace(record, rank=rank)


class Outcome(Struct, frozen=True, kw_only=True):
    """The result and records of a self-test job."""

    job_id: str
    problem: str = ""
    """Why the job did not complete, or empty if nothing went wrong."""
    digest: str = ""
    failures: int = 0
    records: tuple[Record, ...] = ()

    def all(self, kind: type[_Kind]) -> list[_Kind]:
        return [record for record in self.records if isinstance(record, kind)]
