"""``Shared``: a buffer or attribute whose value the shards exchange in each step, as a tensor of a fixed form."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.state.changes import contents, rules
from distroml.runtime.training.state.changes.place import ADDED_TOO_LATE, Place, is_number
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.changes.rules import DECLARED, Rule
from distroml.runtime.training.state.modules.as_built import fingerprint
from distroml.runtime.training.state.values.plain_values import Aside
from distroml.runtime.training.torch_compat import buffer_table, non_persistent_buffers

MAX_CACHE_BYTES = 64 * 1024


@dataclass(frozen=True)
class Shared:
    """A tensor. Its owner may put another one there in any forward pass."""

    place: Place
    first: Tensor
    """What was there first. Values are put into this one: the memory of another may belong to something else."""
    may_be_cache: bool = False
    """Whether it is left alone once it has another form."""

    @property
    def path(self) -> str:
        return self.place.path

    @property
    def rule(self) -> Rule:
        return self.place.rule

    @property
    def nbytes(self) -> int:
        return self.first.nbytes

    def present(self) -> Tensor:
        """What is there now."""
        tensor = self.place.value
        form = self.first.dtype, self.first.shape
        if not isinstance(tensor, Tensor) or (tensor.dtype, tensor.shape) != form:
            if self.may_be_cache:
                return self.first
            raise self._changed_form(_form_of(self.first))
        return tensor

    def flat(self) -> Tensor:
        """The same in one row, in host memory."""
        return self.row().cpu()

    def row(self) -> Tensor:
        """The same in one row, wherever it is."""
        return self.present().detach().reshape(-1)

    def put(self, values: Tensor) -> None:
        if self.may_be_cache and self.present() is self.first is not self.place.value:
            return  # a cache that has another shape by now
        self.first.data.copy_(values.view(self.first.shape))
        self.place.table[self.place.name] = self.first

    def lend(self, values: Tensor) -> None:
        """Put a copy of ``values`` in its place, and leave the first tensor as it is."""
        self.place.table[self.place.name] = values.clone()

    def merged(self, start: Tensor, rows: Tensor, shares: Tensor) -> Tensor:
        """One value for what several parts of a batch have made of ``start``.

        Raises:
            DistroMLError: there is none, and training depends on it.
        """
        place = self.place
        if place.problem and len(rows) > 1 and place.is_used:
            is_due = place.problem == ADDED_TOO_LATE or not rules.is_unchanged(rows, start)
            if is_due:
                raise DistroMLError(
                    f"{self._title} {place.problem} If the result may depend on how a batch is split, name its rule in the "
                    f'adapter: state_rules = {{"{self.path}": "{self.rule if self.rule in DECLARED else Rule.ONCE}"}}.'
                )
        values = rules.merged(self.rule, start, rows, shares)
        if values is None and place.is_used:
            raise DistroMLError(
                f"{self._title} depends on the samples that a worker computes, and the code that changes it does not show what "
                f"it would be for the whole batch. {self._advice}"
            )
        return rows[0] if values is None else values

    @property
    def _advice(self) -> str:
        return (
            "Keep a plain sum, mean or maximum in a buffer, and derive the rest from it after dist.backward. Or name its rule in "
            f'the adapter, as in state_rules = {{"{self.path}": "sum"}}; the rules are {", ".join(DECLARED)}.'
        )

    @property
    def _title(self) -> str:
        return f"The {'buffer' if self.place.is_buffer else 'attribute'} '{self.path}'"

    def _changed_form(self, before: str) -> DistroMLError:
        return DistroMLError(
            f"{self._title} was {before} and became {_form_of(self.place.value)}; register it with its final shape and type."
        )


class _Number(Shared):
    """A number of Python, which may become a tensor of one element."""

    def present(self) -> Tensor:
        value = self.place.value
        if is_number(value) or (isinstance(value, Tensor) and value.numel() == 1):
            return torch.tensor(
                float(value.detach() if isinstance(value, Tensor) else value), dtype=torch.float64
            )
        if self.may_be_cache:
            return self.first
        raise self._changed_form("a number")

    def put(self, values: Tensor) -> None:
        old, now, new = self.place.value, self.present(), float(values)
        if now is self.first or float(now) == new:  # an integer may have more bits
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
    """Any other value, of which only a hash travels."""

    def present(self) -> Tensor:
        plain, aside = contents.plain_form(self.place, Aside())
        text = repr((plain, [fingerprint(one) for one in aside.tensors.values()]))
        digest = hashlib.blake2b(text.encode(), digest_size=8).digest()
        return torch.tensor(int.from_bytes(digest, signed=True))

    def put(self, values: Tensor) -> None:
        """Each worker has its own."""

    @property
    def _advice(self) -> str:
        return (
            "Make it a buffer of a fixed shape. If each worker may have its own, and lose it in a recovery, declare that in the "
            f'adapter: state_rules = {{"{self.path}": "local"}}.'
        )


def shared_of(modules: Mapping[str, nn.Module], places: Places | None) -> Iterator[Shared]:
    """The buffers of ``modules`` that are no large caches, and what else of ``places`` the shards exchange."""
    inside = {id(one) for one in modules.values()}
    for prefix, module in modules.items():
        for name, tensor in buffer_table(module).items():
            rule = places.rule_of_buffer(module, name) if places else Rule.RUNNING
            if tensor is None or not tensor.nbytes or rule is Rule.LOCAL:
                continue
            known = places and places.get(module, name)
            is_persistent = name not in non_persistent_buffers(module)
            is_state = known and known.is_shared and rule is not Rule.ONCE
            if is_persistent or is_state or tensor.nbytes <= MAX_CACHE_BYTES:
                place = known or Place(module, name, f"{prefix}.{name}".lstrip("."), rule)
                yield Shared(place, tensor, not is_persistent)
    for place in places.all.values() if places else ():
        may_be_cache = not place.is_used or place.rule is Rule.ONCE
        if place.is_checked:
            yield _Digest(place, torch.tensor(0))
        elif not place.is_shared or (place.is_buffer and id(place.owner) in inside):
            continue
        elif place.holds_number:
            yield _Number(place, torch.zeros((), dtype=torch.float64), may_be_cache)
        elif isinstance(place.value, Tensor) and place.value.nbytes:
            yield Shared(
                place, place.value.detach() if place.value.grad_fn else place.value, may_be_cache
            )


def _form_of(value: object) -> str:
    if isinstance(value, Tensor):
        return f"{value.dtype} {list(value.shape)}"
    return "None" if value is None else f"a {type(value).__name__}"
