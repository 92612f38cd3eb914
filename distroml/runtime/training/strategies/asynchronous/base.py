"""What the strategies of this folder have in common."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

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
    """Its steps run on a ``SoloRunner``, and it restores earlier states while it trains."""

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
        """Each worker has its own."""
        return {}

    def exchange(
        self, trained: TrainedParameters, group: RankGroup, shards: LogicalShards, line: Line | None
    ) -> None:
        """The ``dist`` of all ranks sees no backward pass."""


def _always_save_small_buffers(state: TrainState) -> None:
    """A state leaves out non-persistent buffers that are as they were built, so restoring it would not reset them."""
    assert state.built is not None
    plain = plain_names(state.model)
    for name, buffer in state.model.named_buffers():
        if buffer.nbytes <= MAX_CACHE_BYTES:
            state.built.model.unlisted.pop(plain(name), None)


def optimized_names(state: TrainState) -> dict[str, str]:
    """From each name of a model's parameter that an optimizer has to its first name; tied ones have several."""
    optimized = {id(one) for group in param_groups_of(state) for one in group["params"]}
    plain = plain_names(state.model)
    first: dict[int, str] = {}
    return {
        plain(name): first.setdefault(id(one), plain(name))
        for name, one in state.model.named_parameters(remove_duplicate=False)
        if id(one) in optimized
    }
