"""Accumulates gradients across backward passes until an optimizer uses them, as plain PyTorch does."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import compress

from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.errors import DistroMLError
from distroml.runtime.training.gradients.trained_parameters import TrainedParameters
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.state.modules.module_names import fitted
from distroml.runtime.training.state.train_state import TrainState, optimizers_of
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.step.optimizer_watch import OptimizerWatch


class AccumulatedGradients:
    """Tracks the gradients of a model that no optimizer has used yet, for one generation.

    Args:
        optimizers: the job's optimizers other than those in the state.
        shared: whether other ranks compute parts of each batch.
    """

    def __init__(
        self,
        state: TrainState,
        trained: TrainedParameters,
        optimizers: Sequence[Optimizer],
        watch: OptimizerWatch,
        *,
        shared: bool,
    ) -> None:
        self._trained, self._optimizers, self._watch = trained, optimizers, watch
        self._saw_manual_update = False
        self._hooks = []
        if shared:
            inside = {*map(id, trained.all)}
            self._hooks = [
                parameter.register_hook(_refuse)
                for optimizer in self._all(state)
                for parameter in parameters_of(optimizer)
                if parameter.requires_grad and id(parameter) not in inside
            ]

    def close(self) -> None:
        """Remove the hooks from the parameters."""
        for hook in self._hooks:
            hook.remove()

    def set_aside(self) -> dict[nn.Parameter, Tensor]:
        """Remove the existing gradients from the parameters, and return copies of them.

        They are already summed over all shards, so autograd must not add a single shard's gradients to them.
        """
        earlier = {
            parameter: parameter.grad.clone()
            for parameter in self._trained.all
            if parameter.grad is not None
        }
        for parameter in earlier:
            parameter.grad = None
        return earlier

    def add(self, kept: dict[nn.Parameter, Tensor]) -> None:
        """Add the gradients that ``set_aside`` returned to the current ones."""
        for parameter, gradient in kept.items():
            own = parameter.grad
            parameter.grad = gradient if own is None else own + gradient

    def put_back(self, state: TrainState) -> None:
        """Reset the gradients to those that ``state`` carries over from earlier steps."""
        for parameter in self._trained.all:
            parameter.grad = None
        named, waiting = self._trained.named, state.gradients
        if not waiting.keys() <= named.keys():  # an earlier version saved them
            waiting = fitted(waiting, named)
        for name, gradient in waiting.items():
            named[name].grad = gradient.clone()

    def for_next_step(self, state: TrainState, versions: list[int]) -> dict[str, Tensor]:
        """Return copies of the gradients that no update has used, by parameter name.

        Args:
            versions: the parameters' version counters after the step's last backward pass.
        """
        unused = self._unused(state)
        if self._watch.used and self._saw_manual_update:
            _warn_of_manual_update()
        if unused and not self._watch.used and self._is_manual_update(unused, versions):
            self._saw_manual_update = True
            return {}
        return {name: gradient.clone() for name, gradient in unused.items()}

    def _is_manual_update(self, names: Iterable[str], versions: list[int]) -> bool:
        """Return whether the step has changed each of these parameters, as an optimizer would have."""
        trained = self._trained
        changed = set(compress(trained.all, trained.changed_since(versions)))
        if not arithmetic_flags.accumulates_beside_changes():
            return bool(changed)
        if all(trained.named[name] in changed for name in names):
            return True
        if changed:
            guesses.decided(
                "some weights change",
                "train_step changes some weights without an optimizer. As in torch, its gradients add up until it calls "
                "zero_grad() or an optimizer.",
            )
        return False

    def _unused(self, state: TrainState) -> dict[str, Tensor]:
        """Return the gradients of the optimizers that have not stepped."""
        used = self._watch.used
        idle = [optimizer for optimizer in self._all(state) if optimizer not in used]
        if not idle:
            return {}
        updated = {id(parameter) for optimizer in used for parameter in parameters_of(optimizer)}
        waiting = {
            id(parameter) for optimizer in idle for parameter in parameters_of(optimizer)
        } - updated
        return {
            name: parameter.grad
            for name, parameter in self._trained.named.items()
            if parameter.grad is not None and id(parameter) in waiting
        }

    def check_optimizers(self) -> None:
        """Check that each optimizer that stepped without gradients holds a parameter of the model.

        An optimizer over copies of the parameters passes, because the user's code sets their gradients.

        Raises:
            DistroMLError: an optimizer belongs to another model.
        """
        for optimizer in self._watch.idle:
            held = {*map(id, parameters_of(optimizer))}
            if held and held.isdisjoint(map(id, self._trained.all)):
                raise DistroMLError(
                    f"The optimizer ({type(optimizer).__name__}) holds no parameter that is in the model, and none that has a "
                    "gradient: make it of model.parameters()."
                )

    def _all(self, state: TrainState) -> list[Optimizer]:
        return [*optimizers_of(state).values(), *self._optimizers]


def _warn_of_manual_update() -> None:
    guesses.unsure(
        "manual update",
        "train_step changes its weights in steps that call no optimizer, but calls one in other steps.",
        "Such a change counts as a manual update, which uses up the gradients.",
        "To accumulate them instead, write it as parameter.data.clamp_(...), or make it only after optimizer.step().",
    )


def _refuse(gradient: Tensor) -> Tensor:
    raise DistroMLError(
        "An optimizer trains a parameter that is in no module, so the other workers would not get its gradient: make it an "
        "attribute of the model, or of another nn.Module that the adapter keeps."
    )
