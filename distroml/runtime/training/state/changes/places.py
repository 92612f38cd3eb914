"""``Places``: all buffers and attributes that a job's steps change, each with its rule."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from fnmatch import fnmatchcase
from typing import Any, Protocol
from weakref import WeakKeyDictionary, ref

import torch
from torch import Tensor, nn
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from distroml.errors import DistroMLError
from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.state.changes.contents import keeps_own_sums, mark_of
from distroml.runtime.training.state.changes.merging.caches import buffer_caches, index_guards
from distroml.runtime.training.state.changes.merging.certainty import withdraw_uncertain_rules
from distroml.runtime.training.state.changes.place import (
    MAX_CACHE_BYTES,
    Form,
    Place,
    form_of,
    with_declared_rule,
)
from distroml.runtime.training.state.changes.rules import DECLARED, Rule
from distroml.runtime.training.state.changes.survey import Survey
from distroml.runtime.training.state.changes.terms import Key
from distroml.runtime.training.torch_compat import buffer_table, non_persistent_buffers

_OF_NORMS = ("running_mean", "running_var", "num_batches_tracked")
"""The buffers of normalization layers. They are matched by name, since a scripted layer loses its class."""


class StatefulAttributes(Protocol):
    """The attributes of an adapter that have a ``state_dict``."""

    things: Callable[[], Mapping[str, Any]]

    def remember(self) -> Callable[[], None]: ...


_by_model: WeakKeyDictionary[nn.Module, ref[Places]] = WeakKeyDictionary()


def places_of(model: nn.Module) -> Places | None:
    """Return the tracked buffers and attributes of the job that trains ``model``, or None if it tracks none."""
    known = _by_model.get(model)
    return None if known is None else known()


def declared_rules(adapter: Any) -> Mapping[str, str]:
    """Return the adapter's ``state_rules``. An adapter from before they existed may use that name for something else."""
    rules = adapter.state_rules
    if isinstance(rules, Mapping) and all(
        isinstance(item, str) for item in (*rules, *rules.values())
    ):
        return rules
    guesses.unsure(
        "state_rules",
        "The adapter's state_rules is not a mapping from names to rules.",
        "It is ignored.",
        'Rename it, or write it as in state_rules = {"self.tokens": "sum"}.',
    )
    return {}


class Places:
    """All buffers and attributes that a job's steps change, each with its merge rule.

    Build this from a fresh training state, so that all workers get the same result.

    Args:
        beside: the adapter's attributes that have a ``state_dict``.

    Raises:
        DistroMLError: the adapter's ``state_rules`` contain an invalid rule, or a name that matches nothing.
    """

    def __init__(
        self,
        adapter: Any,
        model: nn.Module,
        optimizers: Mapping[str, Optimizer],
        beside: StatefulAttributes,
    ) -> None:
        _by_model[model] = ref(self)
        self.adapter, self.model, self.beside = adapter, model, beside
        survey = Survey(adapter, model, optimizers, beside.things())
        self.all: dict[Key, Place] = {place.key: place for place in survey.places()}
        self.differing: set[str] = set()
        """The paths of attributes that were taken to be common, until workers turned out to differ on them."""
        self.reads_model_late = survey.reads_model_late
        """Whether code after ``dist.backward`` names the model."""
        self.state_rules = declared_rules(adapter)
        for pattern, word in self.state_rules.items():
            self._declare(pattern, word, survey)
        self.forms: dict[str, Form] = {}
        """The initial dtype and shape of each merged tensor attribute by path, on which all workers agree."""
        self.late_buffers: dict[str, Place] = {}
        """The persistent buffers, by path, that may differ between workers from ``dist.backward`` until the next step merges them."""
        if arithmetic_flags.merges_only_certain_state():
            self.all = withdraw_uncertain_rules(self.all, survey.findings, adapter.spec)
            self.reset_late_buffers()
            shared = (
                place for place in self.all.values() if place.is_shared and not place.is_buffer
            )
            self.forms = {
                place.path: form_of(place.value)
                for place in shared
                if isinstance(place.value, Tensor)
            }
        self._guards = index_guards(self.all.values())
        self.buffer_caches = (
            buffer_caches(self.all, self._guards) if arithmetic_flags.keeps_caches_whole() else []
        )
        """The parts of each cache that a layer keeps in buffers, including attributes such as a length."""
        self.cache_parts = frozenset(part for cache in self.buffer_caches for part in cache)
        self.local_buffers = frozenset(
            part
            for part in self.cache_parts
            if part.is_buffer and not part.is_saved_buffer
            if part.is_cache or any(guard.has_history for guard in self.guards_of(part))
        )
        """The buffers that each worker rebuilds for its own inputs, so that merging would corrupt them."""
        self.unlisted_caches = frozenset(
            place.path
            for place in self.all.values()
            if arithmetic_flags.keeps_caches_whole()
            and place.is_buffer
            and not place.is_saved_buffer
            if place.is_cache or place in self.local_buffers
        )
        """The paths of the non-persistent buffers that are caches, with or without a length."""
        self.initial_buffers: dict[Key, Tensor | None] = {}
        """The non-persistent buffers before any step resized them, with None for those that are not exchanged."""
        self.record_initial_buffers()
        self.guarded_owners = frozenset(owner_id for owner_id, _ in self._guards)
        """The ids of the objects with an attribute that is assigned under a condition on another one."""
        self.hides_collectives = any(finding.takes_group for finding in survey.findings)
        """Whether steps may use collectives that the runtime does not see."""
        marks = ((place, mark_of(place.value)) for place in survey.in_the_loss())
        self.constants = [
            (place, mark) for place, mark in marks if mark and not self.get(place.owner, place.name)
        ]
        """Values that no code is known to change, with initial fingerprints. They are saved if they do change."""

    @property
    def has_copies(self) -> bool:
        """Whether the adapter holds an object that may track the weights, such as a moving average."""
        components = self.beside.things().values()
        others = (Optimizer, LRScheduler, GradScaler)
        return any(
            not isinstance(component, others) and not keeps_own_sums(component)
            for component in components
        )

    @property
    def splits_batches(self) -> bool:
        """Whether the job has several workers or micro-batches. If not, rules make no difference."""
        spec = self.adapter.spec
        return bool(spec.resources.workers * spec.hyperparameters.accumulate > 1)

    def carried_ids(self) -> set[int]:
        return {id(component) for component in self.beside.things().values()}

    def get(self, owner: object, name: str) -> Place | None:
        return self.all.get((id(owner), name))

    def guards_of(self, place: Place) -> list[Place]:
        """Return the other attributes that decide whether a step assigns ``place``."""
        return self._guards.get(place.key, [])

    def is_own(self, place: Place) -> bool:
        """Return whether each worker keeps its own value of ``place``, which is never merged."""
        return place.rule is Rule.LOCAL or place.is_per_worker or place.path in self.differing

    def record_initial_buffers(self) -> None:
        """Set ``initial_buffers``. Call this only before the first step, and before any state is loaded."""
        for module in self.model.modules() if arithmetic_flags.keeps_caches_whole() else ():
            for name, tensor in buffer_table(module).items():
                if name not in non_persistent_buffers(module) or nn.parameter.is_lazy(tensor):
                    continue
                place = self.get(module, name)
                self.initial_buffers[id(module), name] = None
                if tensor is None or tensor.layout != torch.strided:
                    continue
                if tensor.nbytes <= MAX_CACHE_BYTES or (place and place.is_shared):
                    self.initial_buffers[id(module), name] = tensor.detach()

    def is_resized(self, buffer: Place) -> bool:
        """Return whether a step has allocated or resized a non-persistent buffer, which is then no longer merged."""
        if buffer.key not in self.initial_buffers or buffer.value is None:
            return False
        initial = self.initial_buffers[buffer.key]
        return initial is None or initial.shape != buffer.value.shape

    def reset_late_buffers(self) -> None:
        """Reset ``late_buffers`` to those found in the source, so that old ranks agree with newly joined ones."""
        late = (
            place for place in self.all.values() if place.is_saved_buffer and place.differs_late
        )
        self.late_buffers = {place.path: place for place in late}

    def note_difference(self, place: Place) -> None:
        """Record that workers differ on ``place`` in a way that no rule covers."""
        is_unexplained = place.is_saved_buffer and not place.changes_early
        if not place.is_buffer:
            self.differing.add(place.path)
        elif is_unexplained and arithmetic_flags.merges_only_certain_state():
            self.late_buffers[place.path] = place

    def rule_of_buffer(self, module: nn.Module, name: str) -> Rule:
        """Return a buffer's merge rule, with a default for buffers that no code is known to change."""
        if place := self.get(module, name):
            return place.rule
        package = type(module).__module__
        if name in _OF_NORMS or package.startswith("torch.ao."):
            return Rule.RUNNING
        # Parametrizations are given weights, not data.
        return Rule.ONCE if package.startswith("torch.nn.utils.") else Rule.UNKNOWN

    def _declare(self, pattern: str, word: str, survey: Survey) -> None:
        if word not in DECLARED:
            raise DistroMLError(
                f"state_rules gives '{pattern}' the rule {word!r}; choose one of {', '.join(DECLARED)}."
            )
        known = {place.key: place for place in survey.attributes()} | self.all
        meant = _named(pattern, known.values()) or _named(pattern, survey.helper_attributes())
        if not meant:
            raise DistroMLError(
                f"state_rules names '{pattern}', which is not a buffer or attribute of a new model or adapter. Write names such "
                "as 'blocks.*.router.load' or 'self.tokens'."
            )
        self.all |= {key: with_declared_rule(place, Rule(word)) for key, place in meant.items()}


def _named(pattern: str, places: Iterable[Place]) -> dict[Key, Place]:
    """Return the buffers and attributes whose path equals ``pattern`` or matches it as a glob."""
    return {
        place.key: place
        for place in places
        if place.path == pattern or fnmatchcase(place.path, pattern)
    }
