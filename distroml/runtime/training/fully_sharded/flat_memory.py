"""The memory of one unit, which torch's ``fully_shard`` fills before its forward and backward pass and frees after each.

``fully_shard`` binds a module to a process group for good, and replaces its parameters. So it is not given the user's module, but
one with a single row of bytes, on a mesh without connections, and an all-gather that reads the pieces. Nothing here depends
on the ranks, so it lasts through all generations.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.fsdp._fully_shard._fsdp_api import AllGather
from torch.distributed.tensor import DTensor, Shard

from distroml.runtime.training.group.process_group import RankGroup
from distroml.runtime.training.group.torch_bridge import mesh_of

ALIGNMENT_BYTES = 512
"""As torch's allocators place tensors: kernels may add up in another order at other addresses."""
MESH_SIZE = 64
"""Has nothing to do with the ranks. Each all-gather begins by copying one such share in vain, so it should be small."""


def unconnected_mesh(device: torch.device) -> DeviceMesh:
    """The mesh for all units of a model."""
    return mesh_of({"shard": RankGroup(0, 0, MESH_SIZE, "", lambda key, value: None)}, device)


class FlatMemory:
    """Room for tensors like ``forms``. Whenever it is needed, ``fill`` is called to write their values into ``views``."""

    def __init__(
        self,
        forms: Mapping[str, Tensor],
        fill: Callable[[], None],
        mesh: DeviceMesh,
        device: torch.device,
    ) -> None:
        sizes_bytes = (
            -(-one.nbytes // ALIGNMENT_BYTES) * ALIGNMENT_BYTES for one in forms.values()
        )
        *offsets_bytes, size_bytes = accumulate(sizes_bytes, initial=0)
        share_bytes = size_bytes // MESH_SIZE + 1
        self._holder = holder = _Holder(share_bytes * MESH_SIZE)
        self._sharded = fully_shard(holder, mesh=mesh, reshard_after_forward=True)
        # The local shard needs no memory: the pieces are the only copy of the weights.
        local = torch.zeros((), dtype=torch.uint8, device=device).expand(share_bytes)
        whole = DTensor.from_local(local, mesh, [Shard(0)], shape=holder.row.shape, stride=(1,))
        holder.row = nn.Parameter(whole, requires_grad=False)
        self._sharded._set_unshard_async_op(True)  # on the stream of all other exchanges

        def lay_out() -> dict[str, Tensor]:
            row = holder.row.data
            self._sharded.set_custom_all_gather(_Filling(row, fill))
            return {
                name: row[at : at + one.nbytes].view(one.dtype).as_strided(one.shape, one.stride())
                for at, (name, one) in zip(offsets_bytes, forms.items(), strict=True)
            }

        # The memory is made in the first call, which needs no values.
        self._sharded.set_custom_all_gather(_Filling(local.new_empty(whole.shape), lambda: None))
        self.views: dict[str, Tensor] = self.call(lay_out)
        """Valid only while it is filled."""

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
    """Gathers straight into ``row``, which spares ``fully_shard`` a second buffer and the copy out of it."""

    def __init__(self, row: Tensor, fill: Callable[[], None]) -> None:
        self._row, self._fill = row, fill

    def allocate(self, size: Sequence[Any], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        self._row.untyped_storage().resize_(len(self._row))
        return self._row

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False
    ) -> None:
        self._fill()
