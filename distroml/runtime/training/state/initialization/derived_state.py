"""Keeps what was derived from the initial weights equal on all workers, also on those that never see these weights."""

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
from distroml.runtime.training.state.initialization.derived import derived_from, kept_by
from distroml.runtime.training.state.initialization.initial_weights import FirstWeights
from distroml.runtime.training.state.initialization.origins import descendants, is_followed
from distroml.runtime.training.state.initialization.protocols import ModelBuilder
from distroml.runtime.training.state.modules.as_built import fingerprint, tensors_of
from distroml.runtime.training.state.modules.module_names import plain_names
from distroml.runtime.training.state.train_state import TrainState, optimizers_of
from distroml.runtime.training.state.values.memory_layout import once

ATTRIBUTE = "_distroml_derived"
"""Of the adapter, and so the name of ``_Saved`` in checkpoints."""


class _Saved:
    """Derived tensors that nothing else saves; the adapter carries it like any attribute with a ``state_dict``.

    Args:
        tensors: by name.
        on_saving: called when they become a part of the state.
    """

    def __init__(self, tensors: dict[str, Tensor], on_saving: Callable[[], None]) -> None:
        self._tensors, self._on_saving = tensors, on_saving
        self.is_on = False

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the adapter, such as that of a loader's process, has no use for it."""
        return type(None), ()

    def turn_on(self) -> None:
        self.is_on = True
        self._on_saving()

    def state_dict(self) -> dict[str, Any]:
        tensors = {name: once(one.detach()) for name, one in self._tensors.items()}
        return {"tensors": tensors} if self.is_on else {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if state:
            for name, tensor in self._tensors.items():
                once(tensor.detach()).copy_(state["tensors"][name])
            self.turn_on()


class DerivedState:
    """What was derived while ``state`` was built becomes a part of it, unless each worker makes the same by itself."""

    def __init__(
        self, adapter: ModelBuilder, first: FirstWeights, carried: Carried, state: TrainState
    ) -> None:
        self._adapter, self._first, self._carried, self._state = adapter, first, carried, state
        self._from_set_up: set[str] = set()
        """Attributes of the adapter in which ``set_up`` has left something derived."""
        self._unsaved: list[str] = []
        """The tensors among that which are no part of the state."""
        found = self._not_in_optimizers(self._search())
        self._models, others = self._sorted(found)
        listed = state.built.model.unlisted if state.built else {}
        plain = plain_names(state.model)
        self._buffers = {
            plain(name): one
            for name, one in tensors_of(state.model)
            if plain(name) in listed and first.is_copy(one)
        }
        self._names = [*(f"self.{name}" for name in self._models), *others, *self._buffers]
        self._tensors = [*found, *self._buffers.values()]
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
        found = derived_from(first.used, state.model, first.origins, owners)
        return [one for one in found if not one.is_meta]

    def _not_in_optimizers(self, tensors: list[Tensor]) -> list[Tensor]:
        if not tensors:
            return []
        theirs = [(one.state, one.param_groups) for one in optimizers_of(self._state).values()]
        saved = {id(one) for _, one in kept_by({"": theirs})}
        # What is left of a forward pass is no weight.
        return [
            one
            for one in tensors
            if id(one) not in saved and (one.grad_fn is None or self._first.origins.of(one).copy_of)
        ]

    def _sorted(self, tensors: list[Tensor]) -> tuple[list[str], dict[str, Tensor]]:
        """The adapter's attributes with a ``state_dict`` that have some of them, and the others by name."""
        if not tensors:
            return [], {}
        state, left, owners = self._state, {id(one): one for one in tensors}, []
        for name, thing in self._carried.beside(state).items():
            parts = kept_by({"": thing}, without=[self._adapter, *state.model.modules()])
            saved = tensors_of(thing) if isinstance(thing, nn.Module) else parts
            storages = {one.untyped_storage() for _, one in saved if is_followed(one)}
            ids = {key for key, one in left.items() if one.untyped_storage() in storages}
            if ids:
                owners.append(name)
                left = {key: one for key, one in left.items() if key not in ids}
        roots = {"model": state.model, "optimizer": state.optimizer, "scheduler": state.scheduler}
        paths = (*kept_by(roots), *self._first.names(state.model.modules()))
        names = {id(one): path for path, one in paths if id(one) in left}
        numbered = enumerate(left.items())
        return owners, {names.get(key, f"tensor {at}"): one for at, (key, one) in numbered}

    def _save_models(self) -> None:
        self._carried.save_always(self._models)
        assert self._state.built is not None
        for name in self._buffers:
            self._state.built.model.unlisted.pop(name, None)

    # --- set_up ------------------------------------------------------------------------------------------------

    @contextmanager
    def first_set_up(self) -> Iterator[None]:
        """Wraps ``set_up`` while this process has no part in the run yet."""
        first = self._first
        known = set(first.origins.alive().values())
        with first.readable(for_good=False):
            yield
        made = {id(one): one for one in self._search() if first.origins.of(one) not in known}
        if not made:
            return
        kept = {at: one for at, one in first.names(self._state.model.modules()) if id(one) in made}
        self._from_set_up |= {path.split(".")[1] for path in kept}
        models, others = self._sorted(list(kept.values()))
        self._carried.save_always(models)
        self._unsaved = [name for name in others if name not in self._names]

    @contextmanager
    def later_set_up(self) -> Iterator[None]:
        """Wraps it after that. The model has trained, or is hollow, so what it derives once more is dropped."""
        own, model = vars(self._adapter), self._state.model
        things = {name: own[name] for name in self._from_set_up if name in own}
        parts = [one for _, one in kept_by(things, without=[self._adapter, *model.modules()])]
        tensors = [(one, once(one.detach()).clone()) for one in parts if isinstance(one, Tensor)]
        filled = [(one, copy.copy(one)) for one in parts if type(one) in (dict, list)]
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
        """At the beginning of a run: the model gets the weights of one rank, so its copies must too. All ranks call it.

        Args:
            gather: gives the number of each rank.
        """
        if self._names and self._adapter.spec.init_from is None:
            mine = hash(tuple(map(fingerprint, self._tensors)))
            if len(set(gather(mine))) > 1:
                self._saved.turn_on()

    def check(self) -> None:
        """This process has taken over the run's state. Warn if something stems from weights that the run never had.

        Raises:
            DistroMLError: something does, and the job is strict.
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
