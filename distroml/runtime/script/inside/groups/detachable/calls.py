"""A call of a process group: which tensors it writes, and what to put there without the other ranks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from distroml.runtime.script.inside.state.capture.digests import digests_of
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.tensor_bytes import why_not_storable
from distroml.runtime.training.state.values.torch_calls import tensors_among

MESSAGES: Final = ("send", "recv")
IN_PLACE: Final = ("allreduce", "allreduce_coalesced", "broadcast", "reduce")
"""The collectives whose first argument is both input and output."""
WITH_OUTPUTS: Final = (
    *("allgather", "allgather_coalesced", "allgather_into_tensor_coalesced"),
    *("all_gather_single", "all_gather_single_coalesced", torch_compat.FORMER_ALL_GATHER),
    *("reduce_scatter", "reduce_scatter_tensor_coalesced", torch_compat.FORMER_REDUCE_SCATTER),
    *("reduce_scatter_single", "reduce_scatter_single_coalesced"),
    *("alltoall", "alltoall_base", "all_to_all_single"),
    *("gather", "gather_into_tensor", "gather_single", "scatter"),
)
"""The collectives whose first argument gets the result, and whose second is the input."""
NAMES: Final = ("barrier", *MESSAGES, *IN_PLACE, *WITH_OUTPUTS)

Signature = tuple[str, str, tuple[tuple[str, tuple[int, ...]], ...]]
"""The group, the method, and the dtype and shape of each output."""


class Call(NamedTuple):
    """One call of a method in ``NAMES``."""

    group: str
    rank: int
    """This process's rank within the group."""
    name: str
    arguments: Sequence[Any]

    @property
    def outputs(self) -> list[Tensor]:
        return [] if self.name == "send" else tensors_among(self.arguments[:1])

    @property
    def signature(self) -> Signature:
        forms = tuple((str(output.dtype), tuple(output.shape)) for output in self.outputs)
        return self.group, self.name, forms

    @property
    def is_on_cpu(self) -> bool:
        first = self.arguments[0] if self.name in IN_PLACE else None
        if type(first) is list and len(first) == 1 and type(first[0]) is Tensor:  # DDP's buckets
            return first[0].is_cpu
        return all(tensor.is_cpu for tensor in tensors_among(self.arguments[:2]))

    @property
    def needs_no_result(self) -> bool:
        """Whether the call leaves this rank's tensors as they are, whatever the other ranks have."""
        is_source = self.name == "broadcast" and self.rank == getattr(
            self.arguments[-1], "rootRank", None
        )
        return is_source or not self.outputs

    @property
    def summary(self) -> str:
        """What the calls of all ranks in the group have in common."""
        sizes = [output.numel() for output in self.outputs] if self.name in IN_PLACE else ""
        return f"{self.name}{sizes}"

    def result(self) -> list[Tensor] | None:
        """Return a copy of the outputs in host memory, or None if they are no plain tensors."""
        if any(map(why_not_storable, outputs := self.outputs)):
            return None
        return [output.detach().to("cpu", copy=True) for output in outputs]

    def digests(self) -> list[bytes] | None:
        """Return the digests of the outputs, or None if they are no plain tensors."""
        outputs = self.outputs
        return None if any(map(why_not_storable, outputs)) else digests_of(outputs)

    def fill(self, result: Sequence[Tensor] | None) -> None:
        """Write a recorded result to the outputs, or without one act as if all ranks had sent the same."""
        if result is None and self.name in IN_PLACE:
            return
        inputs = tensors_among(self.arguments[1:2])
        for index, output in enumerate(self.outputs):
            # Like torch's backends, write past autograd, which may have saved the tensor.
            with torch.inference_mode(output.is_inference()):
                if result is not None:
                    output.data.copy_(result[index])
                elif inputs and (source := inputs[index % len(inputs)].detach()).numel():
                    self._echo(output.data, source.flatten())
                else:
                    output.data.zero_()

    def _echo(self, output: Tensor, source: Tensor) -> None:
        wanted, given = output.numel(), len(source)
        if wanted <= given:
            first = self.rank * wanted if (self.rank + 1) * wanted <= given else 0
            output.copy_(source[first : first + wanted].view(output.shape))
        elif wanted % given == 0 and output.is_contiguous():
            output.view(-1, given).copy_(source.clone() if _overlap(output, source) else source)
        else:
            output.copy_(source.repeat(-(-wanted // given))[:wanted].view(output.shape))


def _overlap(first: Tensor, second: Tensor) -> bool:
    return bool(first.untyped_storage().data_ptr() == second.untyped_storage().data_ptr())
