"""``Shared``: a buffer or attribute whose value the shards exchange in each step, as a tensor of a fixed form."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.changes import contents, rules
from distroml.runtime.training.state.changes.merging import notices
from distroml.runtime.training.state.changes.place import MAX_CACHE_BYTES as MAX_CACHE_BYTES
from distroml.runtime.training.state.changes.place import Form, Place, form_of, is_number
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.modules.as_built import fingerprint
from distroml.runtime.training.state.values.plain_values import Aside
from distroml.runtime.training.torch_compat import buffer_table, non_persistent_buffers

_SYNCHRONOUS_REPLICAS = ("data_parallel", "zero", "fsdp", "hsdp")


@dataclass(frozen=True)
class Shared:
    """A tensor buffer or attribute that the shards merge in every step. Any forward pass may rebind it."""

    place: Place
    first: Tensor
    """The original tensor, which receives merged values. A replacement might alias unrelated memory."""
    form: Form
    places: Places | None
    may_be_cache: bool = False
    """Whether the tensor may change its shape or dtype without a warning."""
    _logged: set[Rule] = field(default_factory=set)

    @property
    def path(self) -> str:
        return self.place.path

    @property
    def rule(self) -> Rule:
        return self.place.rule

    @property
    def nbytes(self) -> int:
        return self.form.shape.numel() * self.form.dtype.itemsize

    @property
    def is_reshaped(self) -> bool:
        """Whether the current value no longer has the dtype and shape in which it is exchanged."""
        value = self.place.value
        return not isinstance(value, Tensor) or (value.dtype, value.shape) != self.form

    @property
    def is_own(self) -> bool:
        """Whether workers have turned out to differ on it, so that each keeps its own value."""
        return self.places is not None and self.path in self.places.differing

    @property
    def is_in_cache(self) -> bool:
        """Whether the value is part of a layer's cache."""
        return self.places is not None and self.place in self.places.cache_parts

    @property
    def is_local_cache(self) -> bool:
        """Whether the value is a cache that is rolled back like a shared value, but never merged."""
        return self.places is not None and self.place in self.places.local_buffers

    @property
    def is_excluded(self) -> bool:
        """Whether the value is excluded from merging, because it is per-worker or has changed shape."""
        return self.is_own or self.is_reshaped

    def present(self) -> Tensor:
        """Return the current tensor, or a placeholder if its shape or dtype has changed."""
        if not self.is_reshaped:
            tensor: Tensor = self.place.value
            return tensor
        if form_of(self.first) == self.form:
            return self.first
        return self.first.new_zeros(self.form.shape, dtype=self.form.dtype)

    def flat(self) -> Tensor:
        """Return the current value, flattened and on the CPU."""
        return self.row().cpu()

    def row(self) -> Tensor:
        """Return the current value, flattened and on its own device."""
        return self.present().detach().reshape(-1)

    def put(self, values: Tensor) -> None:
        if self.is_excluded:
            return
        if form_of(self.first) != self.form:  # it was resized in place
            self.first.data = self.first.new_empty(self.form.shape, dtype=self.form.dtype)
        self.first.data.copy_(values.view(self.form.shape))
        self.place.table[self.place.name] = self.first

    def lend(self, values: Tensor) -> None:
        """Bind the attribute to a copy of ``values``, leaving the original tensor unchanged."""
        self.place.table[self.place.name] = values.clone()

    def merge_micro_batches(self, start: Tensor, rows: Tensor, shares: Tensor) -> Tensor:
        """Merge the updates of ``start`` from the micro-batches of one shard."""
        if len(rows) == 1 or self.is_excluded:
            return rows[-1]
        values = self._by_rule(start, rows, shares)
        return self._fallback(start, rows, shares) if values is None else values

    def merge_shards(
        self, start: Tensor, rows: Tensor, shares: Tensor, *, has_exchanged: bool = False
    ) -> Tensor:
        """Merge the shards' updates of ``start``. An attribute that no rule covers becomes per-worker.

        Args:
            has_exchanged: the user's code has used a collective in this step.
        """
        place = self.place
        if len(rows) == 1 or self.is_own:
            return rows[0]
        if self.is_in_cache and not rules.is_unchanged(rows, rows[0]):
            notices.warn_of_merged_cache(place)
        is_reduced = place.may_be_reduced and has_exchanged
        if (is_reduced or self.rule.is_missing) and rules.is_unchanged(rows, rows[0]):
            if not place.is_checked and not rules.is_unchanged(rows[:1], start):
                report = notices.log_reduced_by_step if is_reduced else notices.warn_of_same_change
                report(place)
            return rows[0]
        if (values := self._by_rule(start, rows, shares)) is not None:
            return values
        return self._without_rule(start, rows, shares)

    def _without_rule(self, start: Tensor, rows: Tensor, shares: Tensor) -> Tensor:
        if not self._is_ignored:
            self.note_difference()
        if not self.is_own:
            return self._fallback(start, rows, shares)
        notices.warn_of_difference(self.place, is_kept=True)
        return rows[0]

    def note_difference(self) -> None:
        """Record that workers differ on it in a way that no rule covers."""
        if self.places is not None:
            self.places.note_difference(self.place)

    def _by_rule(self, start: Tensor, rows: Tensor, shares: Tensor) -> Tensor | None:
        place, values = self.place, rules.merged(self.rule, start, rows, shares)
        is_news = not self.rule.goes_on and self.rule not in self._logged
        if values is not None and is_news and not rules.is_unchanged(rows, start):
            self._logged.add(self.rule)
            if place.problem and place.is_used:
                rule = self.rule if self.rule in rules.DECLARED else Rule.MEAN
                notices.warn(place, place.problem, "It is merged at dist.backward.", rule)
            elif place.changes_early:
                notices.log_rule(place)
        return values

    def _fallback(self, start: Tensor, rows: Tensor, shares: Tensor) -> Tensor:
        if self._is_ignored:
            return rows[0]
        notices.warn_of_difference(self.place, is_kept=False)
        return rules.fallback(self.rule, start, rows, shares)

    @property
    def _is_ignored(self) -> bool:
        """Whether the value is only logged, and the job's older arithmetic takes it from the first part."""
        return not self.place.is_used and not arithmetic_flags.merges_only_certain_state()


class _Number(Shared):
    """A Python number that is exchanged as a float64 scalar. It may turn into a one-element tensor."""

    @property
    def is_reshaped(self) -> bool:
        value = self.place.value
        if isinstance(value, np.integer | np.floating):
            return not arithmetic_flags.merges_only_certain_state()
        return not (is_number(value) or (isinstance(value, Tensor) and value.numel() == 1))

    def present(self) -> Tensor:
        if self.is_reshaped:
            return self.first
        value = self.place.value
        number = float(value.detach() if isinstance(value, Tensor) else value)
        return torch.tensor(number, dtype=torch.float64)

    def put(self, values: Tensor) -> None:
        old, new = self.place.value, float(values)
        if self.is_excluded or float(self.present()) == new:  # an integer may have more bits
            return
        if isinstance(old, Tensor):
            value: Any = torch.full_like(old, new)
        else:
            value = type(old)(new) if new.is_integer() else new
        self.place.table[self.place.name] = value

    def lend(self, values: Tensor) -> None:
        if isinstance(self.place.value, Tensor):
            self.place.table[self.place.name] = self.place.value.clone()
        self.put(values)


class _Digest(Shared):
    """A value that cannot be merged, so that shards only compare its hash."""

    @property
    def is_reshaped(self) -> bool:
        return False

    def present(self) -> Tensor:
        plain, aside = contents.plain_form(self.place, Aside())
        text = repr((plain, [fingerprint(tensor) for tensor in aside.tensors.values()]))
        digest = hashlib.blake2b(text.encode(), digest_size=8).digest()
        return torch.tensor(int.from_bytes(digest, signed=True))

    def put(self, values: Tensor) -> None:
        """Do nothing, because each worker keeps its own value."""


def _layout_tensor(module: nn.Module, name: str, places: Places) -> Tensor | None:
    """Return the tensor that stands for a buffer in the exchange, or None if the buffer is left out."""
    current = buffer_table(module)[name]
    initial = places.initial_buffers.get((id(module), name), current)
    if current is not None and current.numel():
        return current if initial is not None and initial.shape == current.shape else initial
    if _is_merged_once_allocated(places.get(module, name), places):
        # The real tensor will differ from this placeholder, and is then merged like any buffer with a new shape.
        return torch.zeros(1, dtype=torch.uint8, device=places.adapter.device)
    return initial


def _is_merged_once_allocated(place: Place | None, places: Places) -> bool:
    """Return whether an empty buffer is persistent, and several replicas may allocate it with different values."""
    spec = places.adapter.spec
    has_replicas = spec.resources.workers > 1 and spec.distributed.kind in _SYNCHRONOUS_REPLICAS
    if not (
        place and place.is_saved_buffer and has_replicas and arithmetic_flags.keeps_caches_whole()
    ):
        return False
    return place in places.cache_parts or place.rule in (Rule.MEAN, Rule.MAX, Rule.MIN)


def shared_of(
    modules: Mapping[str, nn.Module], places: Places | None, *, for_layout: bool = False
) -> Iterator[Shared]:
    """Yield the values that shards exchange: buffers other than large caches, and shared attributes.

    Args:
        for_layout: describe each buffer in a shape on which all ranks agree, even if their caches differ in size.
    """
    forms = places.forms if places else {}
    inside = {id(module) for module in modules.values()}
    for prefix, module in modules.items():
        for name, current in buffer_table(module).items():
            tensor = _layout_tensor(module, name, places) if places and for_layout else current
            rule = places.rule_of_buffer(module, name) if places else Rule.RUNNING
            if (
                tensor is None
                or tensor.layout != torch.strided
                or not tensor.nbytes
                or rule is Rule.LOCAL
            ):
                continue
            known = places and places.get(module, name)
            is_persistent = name not in non_persistent_buffers(module)
            is_state = known and known.is_shared and rule is not Rule.ONCE
            if is_persistent or is_state or tensor.nbytes <= MAX_CACHE_BYTES:
                place = known or Place(module, name, f"{prefix}.{name}".lstrip("."), rule)
                yield Shared(place, tensor, form_of(tensor), places, not is_persistent)
    for place in places.all.values() if places else ():
        # A new shape suggests that the reader has missed how the value depends on the batch.
        is_trusted = place.is_declared or not arithmetic_flags.merges_only_certain_state()
        may_be_cache = not place.is_used or (place.rule is Rule.ONCE and is_trusted)
        value = place.value
        if place.is_checked:
            first = torch.tensor(0)
            yield _Digest(place, first, form_of(first), places)
        elif not place.is_shared or (place.is_buffer and id(place.owner) in inside):
            continue
        elif place.holds_number:
            first = torch.zeros((), dtype=torch.float64)
            yield _Number(place, first, form_of(first), places, may_be_cache)
        else:
            first = value if isinstance(value, Tensor) else torch.empty(0)
            form = forms.get(place.path, form_of(first))
            if form.shape.numel():
                is_usable = not first.grad_fn and form == form_of(first)
                yield Shared(
                    place, first if is_usable else first.detach(), form, places, may_be_cache
                )
