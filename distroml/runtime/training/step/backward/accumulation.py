"""Gradients between backward passes: as in a plain loop they add up until an optimizer has used them."""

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
from distroml.runtime.training.step.optimizer_watch import OptimizerWatch, parameters_of


class KeptGradients:
    """Gradients of one model that no optimizer has used yet, during a generation.

    Args:
        optimizers: those that the job uses beside the state's.
        shared: whether other ranks have parts of each batch.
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
        """Let go of the parameters."""
        for hook in self._hooks:
            hook.remove()

    def set_aside(self) -> dict[nn.Parameter, Tensor]:
        """Remove the existing gradients; autograd would add those of one shard to those of all."""
        kept = {one: one.grad.clone() for one in self._trained.all if one.grad is not None}
        for parameter in kept:
            parameter.grad = None
        return kept

    def add(self, kept: dict[nn.Parameter, Tensor]) -> None:
        """Add what was set aside to what has come since."""
        for parameter, gradient in kept.items():
            own = parameter.grad
            parameter.grad = gradient if own is None else own + gradient

    def put_back(self, state: TrainState) -> None:
        """At the beginning of a step: put back the gradients that no optimizer has used yet, and only those."""
        for parameter in self._trained.all:
            parameter.grad = None
        named, waiting = self._trained.named, state.gradients
        if not waiting.keys() <= named.keys():  # an earlier version saved them
            waiting = fitted(waiting, named)
        for name, gradient in waiting.items():
            named[name].grad = gradient.clone()

    def for_next_step(self, state: TrainState, versions: list[int]) -> dict[str, Tensor]:
        """Return copies of the gradients that no update has used, by the names of their parameters.

        Args:
            versions: those of the parameters at the end of the step's last backward pass.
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
        idle = [one for one in self._all(state) if one not in used]
        if not idle:
            return {}
        gone = {id(parameter) for one in used for parameter in parameters_of(one)}
        waiting = {id(parameter) for one in idle for parameter in parameters_of(one)} - gone
        return {
            name: parameter.grad
            for name, parameter in self._trained.named.items()
            if parameter.grad is not None and id(parameter) in waiting
        }

    def check_optimizers(self) -> None:
        """Check that each optimizer without gradients in this step could have had some. Users
        supply the gradients of parameter copies themselves.

        Raises:
            DistroMLError: one is of another model.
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
