"""``fsdp`` and ``hsdp``: parameters, gradients and optimizer state are all sharded, in one replica or in several.

Between steps the model's parameters hold no data, and only the sharded pieces exist. A step that is interrupted in its
forward or backward pass has only read those, so there is nothing to undo.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from torch import Tensor, nn

from distroml.model.layout.mesh import mesh_of
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.same_host import HostLine
from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.gradients.reduction import Line
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.loop.strategy import RankContext
from distroml.runtime.training.state.modules.module_names import parameters_by_name
from distroml.runtime.training.state.modules.precision import gathered_dtype
from distroml.runtime.training.state.train_state import StateBlob, TrainState, optimizers_of
from distroml.runtime.training.step.attempt import StepAttempt
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.rules import GradientExchange
from distroml.runtime.training.strategies.fsdp.changes import ChangeCheck
from distroml.runtime.training.strategies.fsdp.exchange import UnitExchange
from distroml.runtime.training.strategies.fsdp.flat_memory import Pool
from distroml.runtime.training.strategies.fsdp.gathering import Gathering
from distroml.runtime.training.strategies.fsdp.prefetch import Prefetcher
from distroml.runtime.training.strategies.fsdp.unit import ModuleUnit, Targets, Unit
from distroml.runtime.training.strategies.fsdp.wrapping import default_units, parameters_by_unit
from distroml.runtime.training.strategies.sharding.base import ShardedStrategy
from distroml.runtime.training.strategies.sharding.calls import hook_partial_pass, in_backward
from distroml.runtime.training.strategies.sharding.cutting import Cut, balanced
from distroml.runtime.training.strategies.sharding.optimizers.kinds import sensitive_to_splitting
from distroml.runtime.training.torch_compat import Part, before_autograd_grad

GPU_ROUNDS_PER_UNIT = 3
"""The number of rounds for summing the largest FSDP unit's gradients. Fewer save launches but need more scratch memory.
"""


class Fsdp(ShardedStrategy):
    """Fully sharded data parallelism, with one piece for each position along the mesh's ``shard`` axis."""

    torch_parts = (*ShardedStrategy.torch_parts, Part.FSDP, Part.CALLBACKS, Part.MESH)
    offers_fast_sums = True
    _gathering: Gathering

    def __init__(self, adapter: FrameworkAdapter) -> None:
        super().__init__(adapter)
        self._forms: dict[nn.Module, dict[str, Tensor]] = {}
        """The parameters of each FSDP unit on the meta device, in their gathered dtypes.

        The first unit is the model itself, with the parameters that belong to no other unit.
        """
        self._units: list[Unit] = []
        self._computation = ExitStack()
        self._changes, self._prefetcher = ChangeCheck(), Prefetcher()

    def new_state(self) -> TrainState:
        state = super().new_state()
        chosen = self.adapter.fsdp_units(state.model)
        units = default_units(state.model) if chosen is None else chosen
        by_unit = parameters_by_unit(state.model, units)
        self._forms = {
            unit: dict(map(self._gathered_form, parameters)) for unit, parameters in by_unit.items()
        }
        return state

    def _gathered_form(self, parameter: nn.Parameter) -> tuple[str, Tensor]:
        name = self.pieces.names[parameter]
        dtype = gathered_dtype(parameter, self.spec.param_dtype)
        return name, self.pieces.forms[name].to(dtype)

    def gpu_round_bytes(self) -> int:
        forms, (_, *units) = self.pieces.forms, self._forms.values()
        sizes_bytes = (sum(forms[name].nbytes for name in unit) for unit in units)
        return max(sizes_bytes, default=0) // GPU_ROUNDS_PER_UNIT

    def cut(self, state: TrainState, whole: Collection[str]) -> Cut:
        named = parameters_by_name(state.model)
        unsplit = {*whole, *sensitive_to_splitting(optimizers_of(state), named)}
        return balanced(named, mesh_of(self.spec).shard, unsplit)

    def join(self, rank_context: RankContext) -> None:
        super().join(rank_context)
        HostLine.of(rank_context.group).open_early()
        self._gathering = Gathering(
            list(self._forms.values()), self.sums, rank_context.shards, rank_context.line
        )
        self._generation.callback(self._gathering.queue.close)

    def take(self, state: TrainState, pieces: Mapping[int, StateBlob]) -> None:
        super().take(state, pieces)
        self._units = self._units or list(self._make_units())

    def _make_units(self) -> Iterator[Unit]:
        (_, rest), *others = self._forms.items()
        yield Unit(rest, self.pieces, partial(self._fetch, 0), self._changes)
        pool = Pool(self.adapter.device)
        for number, (module, forms) in enumerate(others, 1):
            fetch = partial(self._fetch, number)
            yield ModuleUnit(
                forms, self.pieces, fetch, self._changes, module, pool, self._prefetcher
            )

    def _fetch(self, unit: int, targets: Targets) -> Callable[[], None]:
        return self._gathering.fetch(unit, targets)

    # --- computing ---------------------------------------------------------------------------------------------

    def exchange(
        self, trained: TrainedParameters, group: RankGroup, shards: LogicalShards, line: Line | None
    ) -> GradientExchange:
        trained.memory_moves = True
        return UnitExchange(
            trained,
            shards,
            self.sums,
            self._summed,
            self.for_whole_gradients,
            self.probe,
            gathering=self._gathering,
            units=self._units,
            by_unit=self.exchanges_layers,
        )

    @contextmanager
    def stepping(self, attempt: StepAttempt) -> Iterator[None]:
        if self.transport.on_gpu:  # the GPU's allocator can reuse this memory for activations
            self.pieces.gradient_memory.clear()
        with super().stepping(attempt), self._computing(attempt.dist, is_step=True):
            yield

    def wait_for_gpu(self) -> None:
        self._changes.conclude(self.transport)

    def _summed(self, used: frozenset[str], *, on_buddies: bool) -> None:
        self._computation.close()  # nothing after the vote may need another rank
        self.gradients_summed(used, on_buddies=on_buddies)

    def evaluate(self, state: TrainState, dist: Dist) -> Any:
        # An evaluation's results are never rolled back, so it must not compute on the garbage of an aborted gather.
        with self._computing(dist, is_step=False):
            try:
                returned = super().evaluate(state, dist)
            except Exception:
                self.rank_context.group.check()  # torch may have wrapped what a gather raised
                raise
            self._gathering.serve_until_done()
        self.wait_for_gpu()
        return returned

    def _prepare_grad(self, outputs: Iterable[object]) -> None:
        if not in_backward():  # the backward thread may number autograd nodes separately
            hook_partial_pass(outputs, (call for unit in self._units for call in unit.calls))

    @contextmanager
    def _computing(self, dist: Dist, *, is_step: bool) -> Iterator[None]:
        """Gather units on demand within the block, so that the model can be used as if it were unsharded."""
        self._gathering.runs_ahead = is_step and self.transport.on_gpu
        self._changes.clear()
        with self._computation as stack:
            stack.enter_context(dist.intercepting_collectives(self._gathering.serve_until_paused))
            for unit in self._units:
                stack.enter_context(unit.computing())
            stack.enter_context(before_autograd_grad(self._prepare_grad))
            if is_step and self._gathering.suits_background:
                stack.enter_context(self._gathering.queue.in_background())
            if is_step:
                overlaps = self.transport.on_gpu or self._gathering.suits_background
                stack.enter_context(self._prefetcher.active(fetches=overlaps))
            yield
