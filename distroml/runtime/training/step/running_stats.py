"""What forward passes change in a model (running statistics, counts, maxima): the same on all ranks, and as if the batch had
not been cut.

Each logical shard's forward pass starts from the values that the step began with. Those of all shards are then merged in shard
order, each by its rule (``changes``). A step that is cut short puts back what it began with.

Rules look at values, so the host merges. Those of an accelerator are packed there and copied to the host all at once, where they
are not looked at before the step's ``Readback`` has waited.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.communication.staging import Readback, clones, on_device, on_host
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.changes.shared import Shared, shared_of
from distroml.runtime.training.state.changes.source import is_torch
from distroml.runtime.training.torch_compat import buffer_table


class RunningStatistics:
    """The buffers of some modules during a step, and what ``get_extra_state`` gives of them.

    Non-persistent buffers are included only if they are small and keep their shape: others are
    caches. A shard without samples weighs nothing. Extra state is not exchanged.

    Args:
        modules: all modules of a model by name, those inside of others too.
        places: adds attributes, and gives the rules. None: all are merged as those of BatchNorm.
        readback: that of the step. None: each call waits for the device.
    """

    def __init__(
        self,
        modules: Mapping[str, nn.Module],
        places: Places | None = None,
        readback: Readback | None = None,
    ) -> None:
        self._places, self._readback = places, readback or Readback()
        self._follow(modules)
        self._remembered = self._shared
        self._before: list[Tensor] = []
        """The values of ``_remembered`` when the step began, each on the device that has it."""
        self._extra_before: list[tuple[nn.Module, Any]] = []
        self._host_before: dict[str, Tensor] = {}
        """Those of them that merging looks at, on the host, by path."""
        self._starts: dict[str, Tensor] = {}
        """What the parts begin with, by path."""
        self._parts: list[tuple[dict[str, Tensor], int]] = []
        """What the present shard's parts have made of those that do not carry over, with their samples; the earlier ones as one."""
        self._samples = 1
        self._logged: set[str] = set()

    def follow(self, modules: Mapping[str, nn.Module]) -> None:
        """Use the buffers that ``modules`` have now, if they have changed."""
        if modules is not self._modules or _counts(modules) != self._counts:
            self._readback.wait()  # what it still has to do is for the former ones
            self._follow(modules)

    def _follow(self, modules: Mapping[str, nn.Module]) -> None:
        self._modules, self._counts = modules, _counts(modules)
        # widest first, so that each lies at a multiple of its own size among the packed bytes
        found = shared_of(modules, self._places)
        self._shared = sorted(found, key=lambda one: -one.first.element_size())
        self._anew = [one for one in self._shared if not one.rule.goes_on]
        unfit = (one for one in self._shared if one.rule in (Rule.UNKNOWN, Rule.UNFIT))
        self._unmerged = [one for one in unfit if one.place.changes_early]
        self._extra = [one for one in modules.values() if _has_extra_state(one)]
        self.size_bytes = sum(one.nbytes for one in self._shared)
        """Packed size of one shard's statistics."""

    @property
    def needs_start(self) -> bool:
        """Whether ``combine`` depends on what the shards began with."""
        return any(one.rule.needs_start or one.place.problem for one in self._shared)

    def remember(self) -> None:
        """Save the values at the start of a step."""
        self._remembered, self._parts = self._shared, []
        self._before = clones([one.row() for one in self._shared])
        self._extra_before = [(one, copy.deepcopy(one.get_extra_state())) for one in self._extra]
        pairs = zip(self._shared, self._before, strict=True)
        needed = {
            one.path: row for one, row in pairs if _has_start(one) or one.rule is Rule.UNKNOWN
        }
        self._host_before = dict(
            zip(needed, self._readback.request([*needed.values()]), strict=True)
        )
        self._starts = {
            one.path: self._host_before[one.path] for one in self._shared if _has_start(one)
        }

    def start_from(self, packed: Tensor) -> None:
        """Take these for the values that the shards began with."""
        self._starts, at = {}, 0
        for one in self._shared:
            if _has_start(one):
                self._starts[one.path] = packed[at : at + one.nbytes].clone().view(one.first.dtype)
            at += one.nbytes

    def restore(self) -> None:
        """Restore the values from the start of the step."""
        for module, extra in self._extra_before:
            module.set_extra_state(copy.deepcopy(extra))
        for one, row in zip(self._remembered, self._before, strict=False):
            one.put(row)

    def put(self, packed: Tensor) -> None:
        """Undo ``pack``."""
        parts = packed[: self.size_bytes].split([one.nbytes for one in self._shared])
        pairs = zip(self._shared, parts, strict=True)
        _put([(one, part.clone().view(one.first.dtype)) for one, part in pairs])

    def begin_part(self, samples: int, *, adding: bool) -> None:
        """A part of a shard is about to be computed.

        Args:
            adding: it is not the shard's first one.
        """
        self._samples = samples
        if not adding:
            self._readback.then(self._forget_parts)
            return
        for one in self._unmerged:
            self._log_once(
                one,
                f"'{one.path}' is updated for each part of a batch, so it may depend on hyperparameters.accumulate.",
            )
        if self._anew:
            self._readback.then(self._join_parts)
            before = {
                one.path: row for one, row in zip(self._remembered, self._before, strict=True)
            }
            for one in self._anew:
                one.put(before[one.path] if one.path in before else torch.zeros_like(one.row()))

    def _forget_parts(self) -> None:
        self._parts = []

    def _join_parts(self) -> None:
        self._parts = [(self._of_parts(), sum(count for _, count in self._parts))]

    def end_part(self) -> None:
        """The part's forward pass is over. What a backward pass repeats of it does not count."""
        if self._anew:
            rows = self._readback.request(clones([one.row() for one in self._anew]))
            part = {one.path: row for one, row in zip(self._anew, rows, strict=True)}, self._samples
            self._readback.then(lambda: self._parts.append(part))

    def end_alone(self) -> None:
        """Give the model what the parts have made together, in a job of one shard."""
        parts, self._parts = self._of_parts() if len(self._parts) > 1 else {}, []
        _put([(one, parts[one.path]) for one in self._anew if parts])

    def request(self) -> list[Tensor]:
        """The present values, for a ``pack`` after the readback has waited."""
        return self._readback.request([one.row() for one in self._shared])

    def pack(self, target: Tensor, rows: Sequence[Tensor] | None = None) -> None:
        """Copy the present values, merged with those of the shard's earlier parts, to the bytes of ``target``.

        Args:
            rows: what ``request`` returned, in the place of the present values.
        """
        rows = on_host([one.row() for one in self._shared]) if rows is None else rows
        parts, at = self._of_parts() if len(self._parts) > 1 else {}, 0
        for one, row in zip(self._shared, rows, strict=True):
            target[at : at + one.nbytes].copy_(parts.get(one.path, row).view(torch.uint8))
            at += one.nbytes

    def combine(
        self, packed: Tensor, samples: Sequence[float], *, of_several_steps: bool = False
    ) -> None:
        """Merge the shards' values.

        Args:
            packed: uint8 of shape [shards, size_bytes], in shard order.
            samples: of each shard.
            of_several_steps: a shard without samples in the last one may have added to sums before.

        Raises:
            DistroMLError: no rule covers one of them; names it.
        """
        if not self._shared:
            return
        holders = [shard for shard, count in enumerate(samples) if count > 0]
        shares = _shares([samples[shard] for shard in holders])
        held, at, self._parts = packed[holders], 0, []
        merged = []
        for one in self._shared:
            rows = held
            if of_several_steps and one.rule.accumulates:
                rows = packed
            elif of_several_steps and one.rule is Rule.ONCE:
                rows = held[:1]  # a shard that has sat a step out has not counted it
            # Fresh memory: a slice of a single row would keep the stride of the whole one.
            part = rows[:, at : at + one.nbytes].clone(memory_format=torch.contiguous_format)
            values = self._merged(one, part.view(one.first.dtype), shares)
            if one.rule is Rule.UNKNOWN and len(holders) > 1 and self._shared is self._remembered:
                self._tell_if_changed(one, part[0])
            merged.append((one, values))
            if one.path in self._starts:  # a step may call dist.backward again
                self._starts[one.path] = values
            at += one.nbytes
        _put(merged)

    def _tell_if_changed(self, one: Shared, now: Tensor) -> None:
        before = self._host_before.get(one.path)
        if (
            before is not None
            and one.place.is_saved_buffer
            and not is_torch(type(one.place.owner))
            and not now.equal(before.view(torch.uint8))
        ):
            self._log_once(
                one,
                f"All workers have changed the buffer '{one.path}' identically, so the change counts once. If it counts samples or tokens, "
                f'declare that in the adapter: state_rules = {{"{one.path}": "sum"}}.',
            )

    def _log_once(self, one: Shared, text: str) -> None:
        if one.path not in self._logged:
            self._logged.add(one.path)
            say(text)

    def _of_parts(self) -> dict[str, Tensor]:
        shares = _shares([count for _, count in self._parts])
        merged = {}
        for one in self._anew:
            rows = torch.stack(
                [part[one.path] if one.path in part else one.flat() for part, _ in self._parts]
            )
            merged[one.path] = self._merged(one, rows, shares)
        return merged

    def _merged(self, one: Shared, rows: Tensor, shares: Tensor) -> Tensor:
        return one.merged(
            self._start_of(one) if one.path in self._starts or one.rule.needs_start else rows[0],
            rows,
            shares,
        )

    def _start_of(self, one: Shared) -> Tensor:
        """One that was made in this step counts as having been zero."""
        start = self._starts.get(one.path)
        return torch.zeros_like(one.row(), device="cpu") if start is None else start


def _has_start(one: Shared) -> bool:
    return one.rule.needs_start or not one.rule.goes_on


def _put(values: Sequence[tuple[Shared, Tensor]]) -> None:
    """Give the model these values of the host, with one copy for all those of an accelerator."""
    apart = [(one, row) for one, row in values if not one.first.is_cpu]
    if apart:
        rows = on_device([row for _, row in apart], apart[0][0].first.device)
        for (one, _), row in zip(apart, rows, strict=True):
            one.put(row)
    for one, row in values:
        if one.first.is_cpu:
            one.put(row)


def _shares(samples: Sequence[float]) -> Tensor:
    shares = torch.tensor(samples, dtype=torch.float64)
    return shares / shares.sum()


def _has_extra_state(module: nn.Module) -> bool:
    return type(module).get_extra_state is not nn.Module.get_extra_state


def _counts(modules: Mapping[str, nn.Module]) -> list[int]:
    """How many buffers each module has; new ones are noticed by that."""
    return list(map(len, map(buffer_table, modules.values())))
