"""The status that the ranks of an adapter job exchange and compare at the start of a generation."""

from __future__ import annotations

import struct
from collections.abc import Sequence

import msgspec
import torch

from distroml.common.decoders import JsonDecoder
from distroml.errors import DistroMLError, InvalidSpec
from distroml.model import Platform
from distroml.model.layout.recovery_plan import Position, RankMemory
from distroml.model.layout.versions import Holding
from distroml.runtime.control.worker_side.user_code import Sources, differing, named
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken

_NO_STATE = -1
PLATFORM_BYTES = 2048
"""The space for a size-limited ``Platform`` as JSON, allowing four bytes per character."""
_ROW = struct.Struct(f">qq32s32sqq32s?{PLATFORM_BYTES}s")

_platform_decoder: JsonDecoder[Platform | None] = JsonDecoder(Platform | None)


class RankStatus(msgspec.Struct, frozen=True):
    """One rank's status at the start of a generation."""

    position: Position | None
    """The progress of the rank's training state, or None if it has no state yet."""
    total_steps: int
    dataset: bytes
    """The SHA-256 of the string that identifies the rank's dataset."""
    model: bytes
    """The SHA-256 of the model's parameter names, shapes and dtypes."""
    flags: int = 0
    """The rank's flags for the step boundary at which the generation starts.

    They include its requests (``STOP``, ``MOVE``), ``BUSY``, and ``VARIABLE_FLAGS`` if it tracks user variables.
    """
    former: int = 0
    """The last generation in which the rank completed a recovery, or 0."""
    code: bytes = b""
    """SHA-256 of the sources of the user's code (``user_code``)."""
    may_have_drifted: bool = False
    """Whether the state was trained by ranks whose platforms round differently."""
    platform: Platform | None = None

    def encode(self) -> bytes:
        """Serialize the status as a row of fixed size."""
        position, *fields, platform = msgspec.structs.astuple(self)
        packed = _NO_STATE if position is None else position.step << 1 | position.evaluated
        return _ROW.pack(packed, *fields, msgspec.json.encode(platform))

    @classmethod
    def decode(cls, row: bytes) -> RankStatus:
        """Parse a row that ``encode`` produced."""
        packed, *fields, platform_json = _ROW.unpack(row)
        position = None if packed == _NO_STATE else Position(packed >> 1, bool(packed & 1))
        platform = _platform_decoder.decode(platform_json.rstrip(b"\0"))
        return msgspec.structs.replace(cls(position, *fields), platform=platform)

    def memory(self, holding: Holding | None = None) -> RankMemory:
        """Describe the rank for ``plan_recovery``, given its ``holding`` if the state is sharded."""
        positions = [self.position] if self.position else []
        return RankMemory(positions, holding, self.former, has_started=bool(positions))


def gather_statuses(group: RankGroup, local: RankStatus) -> list[RankStatus]:
    """Exchange statuses with all ranks, and return them in rank order."""
    rows = group.all_gather(torch.frombuffer(bytearray(local.encode()), dtype=torch.uint8))
    return [RankStatus.decode(bytes(row.numpy())) for row in rows]


def check_same_code(by_rank: Sequence[Sources], source: int, rank: int) -> None:
    """Check that all ranks run the same user code as rank ``source``, whose state the run resumes from.

    Raises:
        InvalidSpec: the code of this ``rank`` differs, which a retry would not fix.
        CollectiveBroken: only other ranks' code differs, so this rank keeps its state and waits.
    """
    order = [source, *(peer for peer in range(len(by_rank)) if peer != source)]
    differs = differing([by_rank[peer] for peer in order])
    if not differs:
        return
    ranks = sorted({order[place] for places in differs.values() for place in places})
    if rank not in ranks:
        raise CollectiveBroken(f"ranks {ranks} run different code, in {named(differs)}")
    raise InvalidSpec(
        f"The code of ranks {ranks} differs from that of the others in {named(differs)}: the file was changed while the "
        "job ran, or nodes have different ones. All ranks need the same code until the job ends. To continue with the new code, "
        "submit a new job that begins with this one's last checkpoint (init_from.job).",
        field="entrypoint",
    )


def check_agreement(statuses: Sequence[RankStatus]) -> None:
    """Raise ``DistroMLError`` unless all ranks have the same dataset, step count and model."""
    first = statuses[0]
    for what, field in (
        ("dataset", "dataset"),
        ("number of steps", "total_steps"),
        ("model", "model"),
    ):
        mismatched = [
            rank
            for rank, status in enumerate(statuses)
            if getattr(status, field) != getattr(first, field)
        ]
        if mismatched:
            raise DistroMLError(
                f"The {what} of ranks {mismatched} differs from rank 0's; all nodes need the same code, data "
                "files and checkpoint store."
            )
