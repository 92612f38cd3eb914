"""Records a worker's push to the parameter servers: its gradients, and the actions of its ``train_step``.

``dist.clip`` and ``optimizer.step()`` change nothing on a worker. They are recorded, and the servers apply them to the
sum of all gradients. Any other operation that would need that sum, or the new weights, raises an error.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.errors import DistroMLError
from distroml.runtime.training import torch_compat
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.guards import ShardedGradient, WeightGuard
from distroml.runtime.training.state.train_state import TrainState, optimizers_of
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.strategies.asynchronous.solo import SoloRules
from distroml.runtime.training.strategies.sharding.optimizers.kinds import takes_stand_ins
from distroml.runtime.training.strategies.sharding.optimizers.updating import ShardedOptimizer


class Clip(NamedTuple):
    """A recorded request to clip the joint gradient norm of these parameters."""

    names: list[str]
    norm: float


class Update(NamedTuple):
    """A recorded optimizer step that uses the gradients of these parameters."""

    names: list[str]
    optimizer: str
    options: list[dict[str, Any]]
    """The options of each parameter group, as the scheduler had set them."""


@dataclass
class Push:
    """The gradients and recorded actions of one logical shard in one step."""

    gradients: dict[str, Tensor] = field(default_factory=dict)
    actions: list[Clip | Update] = field(default_factory=list)


def refusal(what: str, advice: str = "Use distributed.strategy: data_parallel.") -> DistroMLError:
    """Return the error for an operation that the ``parameter_server`` strategy does not support."""
    return DistroMLError(
        f"{what} With the strategy 'parameter_server' only the servers add up gradients and change weights, while the workers "
        f"continue. {advice}"
    )


_USES_GRADIENTS = str(
    refusal(
        "train_step uses a gradient or the norm that dist.clip returns, or leaves a gradient for later.",
        "Call dist.backward once and then the step of each optimizer; clip with dist.clip(norm), and add up with "
        "hyperparameters.accumulate.",
    )
)


class PushRules(SoloRules):
    """Step rules that record a call of ``train_step`` as a ``Push`` instead of updating the weights.

    Args:
        state: a newly built state.
        served: the model's parameters that the servers hold, by name.
        lock: the lock on the model's parameters, held during a step.
    """

    def __init__(
        self,
        adapter: FrameworkAdapter,
        state: TrainState,
        served: Mapping[str, nn.Parameter],
        lock: AbstractContextManager[Any],
    ) -> None:
        super().__init__(adapter.spec)
        self._served, self._lock = served, lock
        self._names = {parameter: name for name, parameter in served.items()}
        self._optimized = _optimized(state)
        optimizers = optimizers_of(state)
        has_hooks = arithmetic_flags.supports_optimizer_hooks() and any(
            map(_has_hooks, optimizers.values())
        )
        has_own_step = type(adapter).train_step is not FrameworkAdapter.train_step
        self._needs_guard = has_own_step or has_hooks
        self._guard = WeightGuard(
            lambda name: str(
                refusal(
                    f"train_step or a hook of the optimizer uses the parameter '{name}' after dist.backward.",
                    "Update an average of the weights at the beginning of train_step, or use distributed.strategy: data_parallel.",
                )
            )
        )
        self._push = Push()
        self._guarded: dict[str, Tensor] = {}
        self._idle = {
            key: ShardedOptimizer(
                optimizer,
                self._names,
                dict.fromkeys(served, ()),
                partial(self._note, key, optimizer),
                partial(self._forget, optimizer),
            )
            for key, optimizer in optimizers.items()
            if not takes_stand_ins(optimizer)
        }
        """Wrappers that hold no parameters, for optimizers that might act even on parameters without gradients."""
        for wrapper in self._idle.values():
            wrapper.hold({})

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        with self._lock, ExitStack() as stack:
            for wrapper in self._idle.values():
                stack.enter_context(wrapper.set_aside())
            yield

    @contextmanager
    def recording(self, state: TrainState) -> Iterator[Push]:
        """Record the step of one shard in the yielded ``Push``."""
        self._push, self._guarded = Push(), {}
        with self._lock, ExitStack() as stack:
            stack.callback(self._guard.lift)
            for key, optimizer in optimizers_of(state).items():
                if key not in self._idle:
                    stack.enter_context(
                        optimizer.register_step_pre_hook(partial(self._update, key))
                    )
            yield self._push
            for parameter in self._names:
                parameter.grad = None
        if state.exchanges_after_moving:
            raise refusal("train_step changes parameters before dist.backward, or calls it again.")
        if _optimized(state) != self._optimized:
            raise refusal(
                "An optimizer was replaced, or given other parameters.",
                "Give it all of them in build_optimizer, frozen until they are needed.",
            )

    def commit(self, state: TrainState) -> None:
        for name, parameter in self._served.items():
            if parameter.grad is not None and parameter.grad.is_sparse:
                raise refusal(f"The gradient of '{name}' is sparse.", "Leave out sparse=True.")
            if parameter.grad is not None:
                self._push.gradients[name] = parameter.grad
            if parameter.requires_grad:  # another shard may have a gradient for it
                parameter.grad = ShardedGradient.of(parameter, _USES_GRADIENTS)
        if self._needs_guard:
            self._guarded = dict(state.model.named_parameters())
            self._guard.protect(self._guarded)

    def clip(self, parameters: Iterable[nn.Parameter], norm: float) -> Tensor:
        self._push.actions.append(Clip(self._waiting(parameters), float(norm)))
        return ShardedGradient.of(torch.empty(()), _USES_GRADIENTS)

    def _update(
        self, key: str, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> None:
        """Record an optimizer step from its pre-hook, and clear the gradients so that the step does nothing."""
        if kwargs.get("closure") is not None or any(argument is not None for argument in args[1:]):
            raise refusal("optimizer.step was given a closure.")
        self._note(key, optimizer)
        self._forget(optimizer)

    def _note(self, key: str, optimizer: Optimizer) -> None:
        """Record the optimizer step that is starting, with its current options."""
        self._guard.lift()
        parameters = parameters_of(optimizer)
        same = {id(parameter): parameter for parameter in parameters}
        options = [
            {name: copy.deepcopy(value, same) for name, value in group.items() if name != "params"}
            for group in optimizer.param_groups
        ]
        if names := self._waiting(parameters):
            self._push.actions.append(Update(names, key, options))

    def _forget(self, optimizer: Optimizer, _changed: object = None) -> None:
        """Clear an optimizer's gradients after its step was recorded, and guard the weights again."""
        for parameter in parameters_of(optimizer):
            parameter.grad = None
        if self._guarded:
            self._guard.protect(self._guarded)

    def _waiting(self, parameters: Iterable[nn.Parameter]) -> list[str]:
        """Return the names of the ``parameters`` whose gradients were pushed, and neither used nor cleared since."""
        waiting = [
            parameter
            for parameter in parameters
            if parameter.grad is not None and parameter in self._names
        ]
        if any(
            not isinstance(parameter.grad, ShardedGradient) or parameter.grad.is_zeroed
            for parameter in waiting
        ):
            raise DistroMLError(_USES_GRADIENTS)
        return [self._names[parameter] for parameter in waiting]


def _has_hooks(optimizer: Optimizer) -> bool:
    tables = torch_compat.step_pre_hooks, torch_compat.step_post_hooks
    return torch_compat.runs_hooks(optimizer) and any(table(optimizer) for table in tables)


def _optimized(state: TrainState) -> list[tuple[Optimizer, list[int]]]:
    return [
        (optimizer, [*map(id, parameters_of(optimizer))])
        for optimizer in optimizers_of(state).values()
    ]
