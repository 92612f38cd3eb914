"""The memory of one unit, which torch's ``fully_shard`` fills before its forward and backward pass and frees after each.

``fully_shard`` binds a module to a process group for good, and replaces its parameters. So it is not given the user's module, but
one with a single row of bytes, on a mesh without connections, and an all-gather that reads the pieces. Nothing here depends
on the ranks, so it lasts through all generations.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.fsdp._fully_shard._fsdp_api import AllGather
from torch.distributed.tensor import DTensor, Shard

from distroml.runtime.training.group.process_group import RankGroup
from distroml.runtime.training.group.torch_bridge import mesh_of

MESH_SIZE = 64
"""Has nothing to do with the ranks. Each all-gather begins by copying one such share in vain, so it should be small."""


def unconnected_mesh(device: torch.device) -> DeviceMesh:
    """The mesh for all units of a model."""
    return mesh_of({"shard": RankGroup(0, 0, MESH_SIZE, "", lambda key, value: None)}, device)


class FlatMemory:
    """At least ``size_bytes``, which ``fill`` has to write into the tensor that it is given."""

    def __init__(
        self,
        size_bytes: int,
        fill: Callable[[Tensor], None],
        mesh: DeviceMesh,
        device: torch.device,
    ) -> None:
        share_bytes = size_bytes // MESH_SIZE + 1
        self._holder = holder = _Holder(share_bytes * MESH_SIZE)
        self._sharded = fully_shard(holder, mesh=mesh, reshard_after_forward=True)
        # The local shard needs no memory: the pieces are the only copy of the weights.
        local = torch.zeros((), dtype=torch.uint8, device=device).expand(share_bytes)
        whole = DTensor.from_local(local, mesh, [Shard(0)], shape=holder.row.shape, stride=(1,))
        holder.row = nn.Parameter(whole, requires_grad=False)
        self._sharded._set_unshard_async_op(True)  # on the stream of all other exchanges
        self._fill = _Filling(fill)

    def lay_out(self, views_of: Callable[[Tensor], dict[str, Tensor]]) -> dict[str, Tensor]:
        """Make views of it, once and first of all. They are valid whenever it is filled."""
        self._sharded.set_custom_all_gather(_Filling(lambda row: None))
        views: dict[str, Tensor] = self.call(lambda: views_of(self._holder.row.data))
        self._sharded.set_custom_all_gather(self._fill)
        return views

    def call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """It is filled while ``function`` runs, and again while its gradients are computed."""
        return self._holder(function, *args, **kwargs)

    def reset(self) -> None:
        """Free it, even if a pass was cut short."""
        self._sharded.reset_iter_state()


class _Holder(nn.Module):
    def __init__(self, size_bytes: int) -> None:
        super().__init__()
        row = torch.empty(size_bytes, dtype=torch.uint8, device="meta")
        self.row = nn.Parameter(row, requires_grad=False)

    def forward(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)


class _Filling(AllGather):
    def __init__(self, fill: Callable[[Tensor], None]) -> None:
        self._fill = fill

    def allocate(self, size: Sequence[Any], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        with torch.inference_mode(False):
            return torch.empty(size, dtype=dtype, device=device)

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False
    ) -> None:
        self._fill(output_tensor)
