"""A rank's GPU in a recovery: whether the state can travel through it, in what rounds, and where it lands."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import NamedTuple

import msgspec
import torch
from torch import Tensor

from distroml.common.decoders import decode_msgpack
from distroml.runtime.script.inside.restore.replay.collectives.connecting import connect
from distroml.runtime.script.inside.restore.replay.snapshots.snapshot import Snapshots, Tensors
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.device import Stream, has_room
from distroml.runtime.training.recovery.device_transfer import DEVICE_ROUND_BYTES, Delivery

ROUND_SIZES = DEVICE_ROUND_BYTES, DEVICE_ROUND_BYTES // 4, DEVICE_ROUND_BYTES // 16
ROOM_IN_ROUNDS = 8
"""The GPU memory that must be free on top of a script's peak. A transfer takes three rounds; the rest is a margin."""
SLOT = ""
"""The home of optimizer state. Any other home is the name of a parameter."""

Form = tuple[torch.dtype, tuple[int, ...]]
Gather = Callable[[bytes], list[bytes]]


class Gpu:
    """What a rank knows about the GPU through which it sends or receives the state."""

    def __init__(self) -> None:
        self.device: torch.device | None = None
        """The GPU on which the script has made collectives or built DDP. It is never guessed."""
        self.why_unused = ""
        """The reason why a script on GPUs has no ``device``."""
        self.why_gloo = ""
        """The reason why the latest delivery did not use the GPUs, or an empty string."""
        self._has_run_out = False

    @contextmanager
    def delivering(
        self, group: RankGroup, gather: Gather, parties: Sequence[int], through_host: Delivery
    ) -> Iterator[Delivery]:
        """Agree with all ranks on how ``parties`` exchange tensors, and run the block beside the script's streams.

        Raises:
            CollectiveBroken: a rank is gone, or this GPU has run out of memory. The next generation then uses Gloo.
        """
        device, round_bytes = self.device, 0
        reason = max(gather(self._obstacle(group.rank).encode())).decode()
        if device is not None and not reason:
            Stream(device).enter_thread()
            connect(group, device, gather, parties)  # first, since NCCL takes memory too
            own = largest_round(device) if group.rank in parties else DEVICE_ROUND_BYTES
            sizes = [decode_msgpack(row) for row in gather(msgspec.msgpack.encode(own))]
            if not (round_bytes := min(sizes)):
                reason = f"the GPU of rank {sizes.index(0)} has no room"
        self.why_gloo = reason
        if device is None or reason:
            yield through_host
            return
        stream = Stream(device)
        try:
            with stream.after(stream.mark()):
                yield through_host._replace(device=device, most_bytes=round_bytes)
        except torch.OutOfMemoryError as error:
            self._has_run_out = True
            raise group.break_off("the transfer of the state", str(error)) from error

    def landing(self, snapshots: Snapshots) -> Landing | None:
        """Wait until the script's stream has initialized its parameters, and offer them for the arriving state."""
        if self.device is None:
            return None
        stream = torch.accelerator.current_stream(self.device)
        stream.synchronize()
        return Landing(snapshots.parameters, snapshots.has_optimizer_state, stream)

    def _obstacle(self, rank: int) -> str:
        if self._has_run_out:
            return f"the GPU of rank {rank} has run out of memory in a transfer"
        return "" if self.device else self.why_unused or f"rank {rank} has chosen no GPU"


def largest_round(device: torch.device) -> int:
    """Return the largest size of a round for which ``device`` has room whatever the script is doing, or 0."""
    return next((size for size in ROUND_SIZES if has_room(device, ROOM_IN_ROUNDS * size)), 0)


def homes_of(tensors: Tensors) -> dict[int, str]:
    """Return, by their ``id``, the home of each of a survivor's tensors that a newcomer needs on its GPU at once.

    A newcomer that adopts an update keeps both versions of the trained weights in host memory until then.
    """
    trained = tensors.trained
    weights = tensors.frozen | (trained.weights if trained.updated is None else {})
    slots = (slot for slot in trained.slots if not slot.is_cpu and slot.is_contiguous())
    return {id(slot): SLOT for slot in slots} | {id(one): name for name, one in weights.items()}


class Landing(NamedTuple):
    """The memory of a newcomer whose script waits for the state.

    Its parameters have nothing to lose, and the script continues only after a transfer has been verified.
    """

    parameters: Mapping[str, Tensor]
    has_optimizer_state: bool
    """Whether the optimizers have state already, beside which the GPU would have no room for a step."""
    stream: torch.Stream | None
    """The script's stream. Torch reuses freed memory in the order of the stream that has allocated it."""

    def places(
        self, forms: Sequence[Form], homes: Sequence[str | None], device: torch.device
    ) -> list[Tensor | None]:
        """Return memory on ``device`` for each arriving tensor that has a home and fits there, and None for others."""
        slots = [form for form, home in zip(forms, homes, strict=True) if home == SLOT]
        slots_bytes = sum(math.prod(shape) * dtype.itemsize for dtype, shape in slots)
        needed_bytes = slots_bytes + ROOM_IN_ROUNDS * DEVICE_ROUND_BYTES
        takes_slots = not self.has_optimizer_state and has_room(device, needed_bytes)

        def place(form: Form, home: str | None) -> Tensor | None:
            if home == SLOT and takes_slots:
                return torch.empty(form[1], dtype=form[0], device=device)
            if not home or (own := self.parameters.get(home)) is None:
                return None
            fits = (own.dtype, own.shape, own.device) == (*form, device) and own.is_contiguous()
            return own.data if fits else None

        with self.stream or nullcontext():
            return list(map(place, forms, homes))
