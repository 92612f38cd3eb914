"""Saves and restores stateful adapter attributes, such as ``self.scaler``, ``self.ema`` or a second model.

Steps change these objects too, so a worker that joins later needs their current state. Every attribute that has
``state_dict`` and ``load_state_dict`` is included.

Some attributes are created lazily, as in ``if self.average is None: self.average = AveragedModel(state.model)``. On a
worker that joins later, the saved state stays pending until the adapter creates the attribute.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.manifest import VALUES_PREFIX
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state import arithmetic_flags, guesses, lr_schedule, optimizer_state
from distroml.runtime.training.state.changes.contents import MAX_MEMBERS, keeps_own_sums
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.modules import model_state
from distroml.runtime.training.state.modules.as_built import (
    AsBuilt,
    Attributes,
    attributes_of,
    fingerprint,
    tensors_of,
)
from distroml.runtime.training.state.modules.module_names import parameters_by_name, plain_names
from distroml.runtime.training.state.train_state import TrainState, optimizers_of, schedulers_of
from distroml.runtime.training.state.values.plain_values import Aside, from_plain, to_plain
from distroml.runtime.training.state.values.stateful import has_state_dict

NOT_CARRIED = frozenset(("holdout",))
"""Adapter attributes that the runtime creates and that are not saved."""
DATA = (DataLoader, Dataset, Sampler)
"""Types that are never saved, because the runtime tracks the position in the data."""
LATE = "*"
"""Key, among the attribute states, of the names of lazily created attributes. It is not a valid
attribute name."""
WARN_AFTER_STEPS = 100
"""The number of steps after which a saved state that is still pending is logged."""


class Waiting(NamedTuple):
    """The saved state of an attribute that this worker has not created yet."""

    plain: Any
    tensors: dict[str, Tensor]


class Carried:
    """The attributes of an adapter that are part of its training state.

    An attribute that cannot be serialized or loaded is logged once and left unchanged.
    """

    def __init__(self, adapter: object) -> None:
        self._adapter = adapter
        self._unmoved: dict[str, int] = {}
        """Fingerprints of the models that no step has changed yet, which every worker builds identically."""
        self._attributes: dict[str, Attributes] = {}
        """Plain attributes of the models that existed before the first step."""
        self._first: dict[str, dict[str, Any]] | None = None
        """The initial state dicts of those models, stored only if this process may roll back."""
        self._watches = False
        self._made: dict[str, int] = {}
        """The initial fingerprints of attributes that were created after ``watch``."""
        self._replaced: set[str] = set()
        """Attributes assigned more than once, such as a copy of the best model. Their state is never pending."""
        self._waiting: dict[str, Waiting] = {}
        self._waits_for: tuple[TrainState, torch.device | None] | None = None
        """The training state and device with which pending states will be loaded."""
        self._waits_since_step: int | None = None
        self.places: Places | None = None
        """The other buffers and attributes that steps change. None for built-in adapters and arithmetic 1."""
        self.things: Callable[[], Mapping[str, Any]] = dict
        """A callback that returns the stateful attributes by name."""

    def __getstate__(self) -> dict[str, Any]:
        """Omit references to the model when the adapter is pickled, such as for a data loader process."""
        return vars(self) | {"places": None, "things": dict}

    def follow(self, state: TrainState) -> TrainState:
        """Analyze which buffers and attributes the steps on a new ``state`` will change, and return ``state``."""
        is_builtin = type(self._adapter).__module__.startswith("distroml.")
        is_known = self.places is not None and self.places.model is state.model
        if not (is_builtin or is_known) and arithmetic_flags.merges_state_by_update():
            self.things = partial(self.beside, state)
            self.places = Places(self._adapter, state.model, optimizers_of(state), self)
        return state

    def remember(self) -> Callable[[], None]:
        """Return a callback that rolls back the record of lazily created attributes, for repeating a step."""
        made, replaced, waiting = dict(self._made), set(self._replaced), dict(self._waiting)
        waits_for = self._waits_for

        def go_back() -> None:
            self._made, self._replaced, self._waiting = dict(made), set(replaced), dict(waiting)
            self._waits_for = waits_for

        return go_back

    def watch(self) -> None:
        """Fingerprint the adapter's models before the first step.

        A model that never changes, such as a teacher, is then not saved. Without this call, all models are saved.
        """
        self._watches = True
        for name, component in self._all():
            if isinstance(component, nn.Module) and _has_parameters(component):
                self._unmoved[name] = _contents(component)
                self._attributes.setdefault(name, attributes_of(component, plain_names(component)))

    def save_always(self, names: Iterable[str]) -> None:
        """Save these attributes even if unchanged, because workers may have built them with different values."""
        for name in names:
            self._unmoved.pop(name, None)
            self._made.pop(name, None)

    def keep_first_values(self, state: TrainState) -> None:
        """Copy the models' initial values, so that ``load`` can roll back to a state that omits them as unchanged."""
        self._first = {
            name: copy.deepcopy(component.state_dict())
            for name, component in self.beside(state).items()
            if name in self._unmoved
        }

    def assigned(self, name: str, thing: Any) -> None:
        """Record an assignment to an adapter attribute, and load its pending state if there is one.

        The state is loaded immediately, because the same step may modify the attribute.
        """
        if not self._watches or name in self._replaced or not _has_state(thing):
            return
        if name in self._waiting:
            self._end_waiting(name)
            self._made[name] = 0  # restored, so it counts as changed
        elif name in self._made:
            self._replaced.add(name)
        else:
            self._made[name] = _contents(thing) if isinstance(thing, nn.Module) else 0

    def dump(self, state: TrainState, aside: Aside) -> dict[str, Any]:
        """Serialize the stateful attributes by name, adding their tensors to ``aside``.

        Unchanged models and objects that ``state`` already contains are omitted.
        """
        components = self.beside(state)
        saved = {}
        for name, component in components.items():
            if name in self._unmoved and self._unmoved[name] == _contents(component):
                continue
            self._unmoved.pop(name, None)
            own = Aside(f"{aside.prefix}carried/{name}/")
            try:
                plain = _dump(
                    component, self._built(name, component), _named(state, components), own
                )
            except Exception as error:
                own.problems.append(str(error))
            if own.problems:
                _log_once(f"self.{name} is not saved with the training state: {own.problems[0]}")
            elif plain:
                saved[name] = plain
                aside.tensors |= own.tensors
        late = [name for name in saved if self._is_late(name, components[name])]
        for name, waiting in self._waiting.items():
            saved[name] = waiting.plain
            aside.tensors |= waiting.tensors
        if late or self._waiting:
            saved[LATE] = sorted({*late, *self._waiting})
            self._log_pending(state.step)
        return saved

    def load(
        self,
        state: TrainState,
        saved: Mapping[str, Any],
        aside: dict[str, Tensor],
        device: torch.device | None,
    ) -> None:
        """Restore the output of ``dump``, whose tensors are in ``aside``, into an adapter of the same class."""
        components = self.beside(state)
        self._reset_unsaved(
            {name: component for name, component in components.items() if name not in saved}
        )
        late = saved.get(LATE, ())
        self._waiting, self._waits_for, self._waits_since_step = {}, (state, device), None
        for name, plain in saved.items():
            self._unmoved.pop(name, None)
            if name in components:
                self._load(name, plain, components, aside)
            elif name in late:
                self._check_may_wait(name)
                inside = f"{VALUES_PREFIX}carried/{name}/"
                own = {at: tensor.clone() for at, tensor in aside.items() if at.startswith(inside)}
                self._waiting[name] = Waiting(plain, own)
            elif name != LATE:
                _log_missing(name)
        if not self._waiting:
            self._waits_for = None

    def trained(self, state: TrainState) -> tuple[dict[str, nn.Module], list[Optimizer]]:
        """Return the adapter's additional trained models and its optimizers, whose gradients must be averaged."""
        components = self.beside(self.follow(state))  # the adapter may have made a state of its own
        optimizers = [
            component for component in components.values() if isinstance(component, Optimizer)
        ]
        moved = {
            id(parameter)
            for optimizer in (*optimizers, *optimizers_of(state).values())
            for group in optimizer.param_groups
            for parameter in group["params"]
        }
        models = {
            name: component
            for name, component in components.items()
            if isinstance(component, nn.Module)
            and any(id(p) in moved for p in component.parameters())
        }
        return models, optimizers

    def _load(
        self, name: str, plain: Any, components: dict[str, Any], tensors: dict[str, Tensor]
    ) -> None:
        assert self._waits_for is not None
        state, device = self._waits_for
        built = self._built(name, components[name])
        try:
            _load(components[name], plain, built, _named(state, components), tensors, device)
        except Exception as error:
            _log_once(f"self.{name} cannot load its saved state: {error}")

    def _reset_unsaved(self, unsaved: Mapping[str, Any]) -> None:
        """Reset the attributes that a loaded state omits to their initial values.

        Raises:
            DistroMLError: an attribute did not exist yet at that step.
        """
        if self._first is None:
            return
        for name, component in unsaved.items():
            if name in self._first:
                component.load_state_dict(self._first[name])
                self._unmoved[name] = _contents(component)
            elif self._is_late(name, component) and component.state_dict():
                raise DistroMLError(
                    f"self.{name} was made during training, and this worker must roll back to an earlier step. Create it in "
                    "build_model."
                )

    def _check_may_wait(self, name: str) -> None:
        place = self.places.get(self._adapter, name) if self.places else None
        if place and place.is_used and not place.changes_early:
            guesses.unsure(
                f"late self.{name}",
                f"train_step seems to use self.{name} and creates it only afterwards.",
                "This worker, which joined later, goes on without it until then.",
                "Create it in build_model.",
            )

    def _end_waiting(self, name: str) -> None:
        assert self._waits_for is not None
        waiting, components = self._waiting.pop(name), self.beside(self._waits_for[0])
        if name in components:
            self._load(name, waiting.plain, components, waiting.tensors)
        if not self._waiting:
            self._waits_for = None

    def _is_late(self, name: str, component: Any) -> bool:
        """Return whether an attribute was created once during training and evolves, like a moving average."""
        if name not in self._made or name in self._replaced:
            return False
        if isinstance(component, nn.Module):
            return _has_parameters(component) and _contents(component) != self._made[name]
        return isinstance(component, (Optimizer, LRScheduler, torch.amp.GradScaler))

    def _log_pending(self, step: int) -> None:
        if self._waits_since_step is None:
            self._waits_since_step = step
        if step - self._waits_since_step >= WARN_AFTER_STEPS:
            for name in self._waiting:
                _log_missing(name)

    def _built(self, name: str, component: Any) -> AsBuilt | None:
        """Return a module's initial structure as far as it is known, or None for any other object."""
        if not isinstance(component, nn.Module):
            return None
        return AsBuilt.usual(component, self._attributes.get(name))

    def _all(self) -> Iterator[tuple[str, Any]]:
        """Yield the path and value of each stateful attribute, including members of lists, tuples and dicts."""
        for name, value in list(vars(self._adapter).items()):
            if name in NOT_CARRIED:
                continue
            inner: Mapping[Any, Any] = {}
            if isinstance(value, (list, tuple, dict)) and len(value) > MAX_MEMBERS:
                continue
            if isinstance(value, (list, tuple)):
                inner = dict(enumerate(value))
            elif isinstance(value, dict):
                inner = value
            for path, component in (
                (name, value),
                *((f"{name}/{k}", member) for k, member in inner.items()),
            ):
                if _has_state(component):
                    yield path, component

    def beside(self, state: TrainState) -> dict[str, Any]:
        """Return the stateful attributes that are not part of ``state``, each under its first name."""
        if next(self._all(), None) is None:
            return {}
        known = {
            id(component)
            for component in (*optimizers_of(state).values(), *schedulers_of(state).values())
        }
        for top in (state.model, state.module):
            if isinstance(top, nn.Module):  # a train step may as well call a function
                known |= {id(module) for module in top.modules()}
        tensors = {id(tensor) for _, tensor in tensors_of(state.model)}
        components = {}
        for name, component in self._all():
            parts = tensors_of(component) if isinstance(component, nn.Module) else ()
            ids = {id(tensor) for _, tensor in parts}
            if id(component) not in known and not (ids and ids <= tensors):
                known.add(id(component))
                components[name] = component
        return components


def _dump(
    component: Any, built: AsBuilt | None, named: dict[str, nn.Parameter], aside: Aside
) -> Any:
    if isinstance(component, Optimizer):
        groups = optimizer_state.groups_of(component, named)
        tensors, values = optimizer_state.dump(component, named, groups, aside)
    elif isinstance(component, nn.Module):
        if keeps_own_sums(component):
            component.persistent(True)  # otherwise torchmetrics omits its sums from state_dict
        tensors, values = model_state.dump(component, built or AsBuilt.usual(component), aside)
    elif isinstance(component, LRScheduler):
        return lr_schedule.dump(component, aside)
    else:
        state = component.state_dict()
        return to_plain(state, "", aside) if state else None
    if not tensors and not values:
        return None
    return {"tensors": to_plain(tensors, "", aside), "values": values}


def _load(
    component: Any,
    plain: Any,
    built: AsBuilt | None,
    named: dict[str, nn.Parameter],
    aside: dict[str, Tensor],
    device: torch.device | None,
) -> None:
    if isinstance(component, Optimizer):
        values = plain["values"]
        groups = [group["params"] for group in values.get("groups", [])]
        slots = from_plain(plain["tensors"], aside)
        optimizer_state.load(component, named, groups, slots, values, aside)
    elif isinstance(component, nn.Module):
        if keeps_own_sums(component):
            component.persistent(True)
        tensors = from_plain(plain["tensors"], aside)
        model_state.load(
            component, built or AsBuilt.usual(component), tensors, plain["values"], aside
        )
    elif isinstance(component, LRScheduler):
        lr_schedule.load(component, plain, aside, device)
    else:
        component.load_state_dict(from_plain(plain, aside, device))
    if isinstance(component, torch.amp.GradScaler):
        # Its state leaves out which optimizers have stepped since its last update; in a repeated
        # step they must step again.
        torch_compat.scaler_states(component).clear()


def _named(state: TrainState, components: Mapping[str, Any]) -> dict[str, nn.Parameter]:
    """Return the parameters of the main model and of the adapter's other models, by name."""
    named = parameters_by_name(state.model)
    for place, component in components.items():
        if isinstance(component, nn.Module):
            named |= {
                f"{place}/{name}": parameter
                for name, parameter in parameters_by_name(component).items()
            }
    return named


def _has_state(component: Any) -> bool:
    return has_state_dict(component) and not isinstance(component, DATA)


def _has_parameters(module: nn.Module) -> bool:
    return next(module.parameters(), None) is not None


def _contents(module: nn.Module) -> int:
    return hash(tuple(fingerprint(tensor) for _, tensor in tensors_of(module)))


def _log_missing(name: str) -> None:
    _log_once(
        f"self.{name} was saved with the training state but is missing: create it in build_model, "
        "so that a worker that joins later has it too"
    )


@cache
def _log_once(text: str) -> None:
    say(text)
