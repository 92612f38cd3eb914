"""Keeps tensors derived from the initial weights identical on all workers, even those that join later."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.state import guesses
from distroml.runtime.training.state.adapter_state import Carried
from distroml.runtime.training.state.initialization.derived import derived_from, reachable_from
from distroml.runtime.training.state.initialization.initial_weights import FirstWeights
from distroml.runtime.training.state.initialization.origins import descendants, is_trackable
from distroml.runtime.training.state.initialization.protocols import ModelBuilder
from distroml.runtime.training.state.modules.as_built import fingerprint, tensors_of
from distroml.runtime.training.state.modules.module_names import plain_names
from distroml.runtime.training.state.train_state import TrainState, optimizers_of
from distroml.runtime.training.state.values.memory_layout import once

ATTRIBUTE = "_distroml_derived"
"""The adapter attribute that holds ``_Saved``, which is also its name in checkpoints."""


class _Saved:
    """A stateful adapter attribute that checkpoints the derived tensors that nothing else saves.

    Args:
        on_saving: called when the tensors become part of the training state.
    """

    def __init__(self, tensors: dict[str, Tensor], on_saving: Callable[[], None]) -> None:
        self._tensors, self._on_saving = tensors, on_saving
        self.is_on = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as None, since copies of the adapter, such as in a data loader process, do not need this."""
        return type(None), ()

    def turn_on(self) -> None:
        self.is_on = True
        self._on_saving()

    def state_dict(self) -> dict[str, Any]:
        tensors = {name: once(tensor.detach()) for name, tensor in self._tensors.items()}
        return {"tensors": tensors} if self.is_on else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state:
            for name, tensor in self._tensors.items():
                once(tensor.detach()).copy_(state["tensors"][name])
            self.turn_on()


class DerivedState:
    """Adds tensors derived from the initial weights to the training state, unless every worker can rebuild them."""

    def __init__(
        self, adapter: ModelBuilder, first: FirstWeights, carried: Carried, state: TrainState
    ) -> None:
        self._adapter, self._first, self._carried, self._state = adapter, first, carried, state
        self._from_set_up: set[str] = set()
        """The adapter attributes in which ``set_up`` has stored derived tensors."""
        self._unsaved: list[str] = []
        """The names of tensors derived in ``set_up`` that are not part of the training state."""
        derived = self._not_in_optimizers(self._search())
        self._models, others = self._sorted(derived)
        listed = state.built.model.unlisted if state.built else {}
        plain = plain_names(state.model)
        self._buffers = {
            plain(name): tensor
            for name, tensor in tensors_of(state.model)
            if plain(name) in listed and first.is_copy(tensor)
        }
        self._names = [*(f"self.{name}" for name in self._models), *others, *self._buffers]
        self._tensors = [*derived, *self._buffers.values()]
        self._saved = _Saved(others, self._save_models)
        vars(adapter).pop(ATTRIBUTE, None)
        if self._names:
            vars(adapter)[ATTRIBUTE] = self._saved
            start = adapter.spec.init_from
            if start is not None and (start.file is not None or start.weights_only):
                self._saved.turn_on()

    def _search(self) -> list[Tensor]:
        first, state = self._first, self._state
        owners = (self._adapter, state.optimizer, state.scheduler)
        derived = derived_from(first.used, state.model, first.origins, owners)
        return [tensor for tensor in derived if not tensor.is_meta]

    def _not_in_optimizers(self, tensors: list[Tensor]) -> list[Tensor]:
        if not tensors:
            return []
        optimizer_states = [
            (optimizer.state, optimizer.param_groups)
            for optimizer in optimizers_of(self._state).values()
        ]
        saved = {id(value) for _, value in reachable_from({"": optimizer_states})}
        # Skip activations left over from a forward pass.
        return [
            tensor
            for tensor in tensors
            if id(tensor) not in saved
            and (tensor.grad_fn is None or self._first.origins.of(tensor).copy_of)
        ]

    def _sorted(self, tensors: list[Tensor]) -> tuple[list[str], dict[str, Tensor]]:
        """Return the stateful adapter attributes that own any of ``tensors``, and the remaining tensors by name."""
        if not tensors:
            return [], {}
        state, left, owners = self._state, {id(tensor): tensor for tensor in tensors}, []
        for name, component in self._carried.beside(state).items():
            parts = reachable_from({"": component}, without=[self._adapter, *state.model.modules()])
            saved = tensors_of(component) if isinstance(component, nn.Module) else parts
            storages = {value.untyped_storage() for _, value in saved if is_trackable(value)}
            ids = {key for key, tensor in left.items() if tensor.untyped_storage() in storages}
            if ids:
                owners.append(name)
                left = {key: tensor for key, tensor in left.items() if key not in ids}
        roots = {"model": state.model, "optimizer": state.optimizer, "scheduler": state.scheduler}
        paths = (*reachable_from(roots), *self._first.names(state.model.modules()))
        names = {id(value): path for path, value in paths if id(value) in left}
        numbered = enumerate(left.items())
        return owners, {names.get(key, f"tensor {at}"): tensor for at, (key, tensor) in numbered}

    def _save_models(self) -> None:
        self._carried.save_always(self._models)
        assert self._state.built is not None
        for name in self._buffers:
            self._state.built.model.unlisted.pop(name, None)

    # --- set_up ------------------------------------------------------------------------------------------------

    @contextmanager
    def first_set_up(self) -> Iterator[None]:
        """Wrap ``set_up`` before this process has joined the run, and record what it derives from the weights."""
        first = self._first
        known = set(first.origins.alive().values())
        with first.readable(for_good=False):
            yield
        derived = {
            id(tensor): tensor for tensor in self._search() if first.origins.of(tensor) not in known
        }
        if not derived:
            return
        by_path = {
            at: value
            for at, value in first.names(self._state.model.modules())
            if id(value) in derived
        }
        self._from_set_up |= {path.split(".")[1] for path in by_path}
        models, others = self._sorted(list(by_path.values()))
        self._carried.save_always(models)
        self._unsaved = [name for name in others if name not in self._names]

    @contextmanager
    def later_set_up(self) -> Iterator[None]:
        """Wrap a later ``set_up`` and discard what it derives again, since the weights are now trained or sharded."""
        own, model = vars(self._adapter), self._state.model
        things = {name: own[name] for name in self._from_set_up if name in own}
        parts = [
            value for _, value in reachable_from(things, without=[self._adapter, *model.modules()])
        ]
        tensors = [
            (part, once(part.detach()).clone()) for part in parts if isinstance(part, Tensor)
        ]
        filled = [(part, copy.copy(part)) for part in parts if type(part) in (dict, list)]
        try:
            yield
        finally:
            own.update(things)
            for container, items in filled:
                container.clear()
                (container.update if isinstance(container, dict) else container.extend)(items)
            for tensor, values in tensors:
                if not torch.equal(once(tensor.detach()), values):
                    once(tensor.detach()).copy_(values)
            self._carried.save_always(things)

    # --- when the ranks have met -------------------------------------------------------------------------------

    def compare(self, gather: Callable[[int], list[int]]) -> None:
        """Add the derived tensors to the state if they differ between ranks at the start of a run.

        The model receives one rank's weights, so its copies must too. All ranks must call this.

        Args:
            gather: an all-gather of one integer.
        """
        if self._names and self._adapter.spec.init_from is None:
            local_hash = hash(tuple(map(fingerprint, self._tensors)))
            if len(set(gather(local_hash))) > 1:
                self._saved.turn_on()

    def check(self) -> None:
        """Warn, after the run's state is loaded, about values derived from weights that the run never had.

        Raises:
            DistroMLError: there is such a tensor, and the job is strict.
        """
        first, start = self._first, self._adapter.spec.init_from
        self._tensors = []
        if start is None:
            return
        missing = self._unsaved if self._saved.is_on else [*self._names, *self._unsaved]
        if missing and first.has_missed:
            guesses.unsure(
                f"the initial value of {missing[0]}",
                f"{missing[0]} was derived from the model's initial weights, which this worker could not load from init_from, and "
                "no checkpoint has it.",
                "This worker keeps what it derived from the weights of build_model, which may differ from what the run began with.",
                "Make it in build_optimizer, in a job with init_from.file or init_from.weights_only: then it is saved.",
            )
        if missing and start.file is None and not start.weights_only:
            say(
                f"{missing[0]} was made from the weights of build_model, not from those of init_from.job, unless that job "
                "saved it. For those, set init_from.weights_only."
            )
        if first.has_missed and descendants(first.origins.as_numbers, first.used):
            say(
                "The adapter has computed numbers from the model's initial weights, which this worker could not load from "
                "init_from. If training depends on them, keep them as tensors."
            )
