"""The base class of the asynchronous strategies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from distroml.errors import InvalidSpec
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.reduction import Line
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.state.changes.shared import MAX_CACHE_BYTES
from distroml.runtime.training.state.modules.module_names import plain_names
from distroml.runtime.training.state.train_state import TrainState, param_groups_of


class DecoupledStrategy(Strategy):
    """The base class of strategies whose workers take steps without waiting for each other.

    Steps run on a ``SoloRunner``, and earlier states are restored in place during training.
    """

    def new_state(self) -> TrainState:
        if type(self.adapter).deserialize_state is not FrameworkAdapter.deserialize_state:
            raise InvalidSpec(
                f"The strategy '{self.spec.distributed.kind}' restores the state in place while it trains: let the adapter "
                "override restore_state instead of deserialize_state.",
                field="distributed.strategy",
            )
        state = super().new_state()
        self.adapter.keep_first_values(state)
        _always_save_small_buffers(state)
        return state

    @property
    def repeats_steps(self) -> bool:
        return False

    def weights(self, state: TrainState) -> Mapping[int, Sequence[Tensor]]:
        """Return no weights to compare between ranks, since each worker's differ."""
        return {}

    def exchange(
        self, trained: TrainedParameters, group: RankGroup, shards: LogicalShards, line: Line | None
    ) -> None:
        """Create no gradient exchange, since backward passes do not run on the ``dist`` of all ranks."""


def _always_save_small_buffers(state: TrainState) -> None:
    """Include small non-persistent buffers in every saved state, so that restoring a state resets them.

    By default, a state omits those that still have their initial values.
    """
    assert state.built is not None
    plain = plain_names(state.model)
    for name, buffer in state.model.named_buffers():
        if buffer.layout == torch.strided and buffer.nbytes <= MAX_CACHE_BYTES:
            state.built.model.unlisted.pop(plain(name), None)


def optimized_names(state: TrainState) -> dict[str, str]:
    """Map every name of an optimized parameter to its first name. Tied parameters have several names."""
    optimized = {id(parameter) for group in param_groups_of(state) for parameter in group["params"]}
    plain = plain_names(state.model)
    first: dict[int, str] = {}
    return {
        plain(name): first.setdefault(id(parameter), plain(name))
        for name, parameter in state.model.named_parameters(remove_duplicate=False)
        if id(parameter) in optimized
    }
