"""Takes the checksums that the coordinator compares among the ranks, before the updates of some steps."""

from __future__ import annotations

import base64
import functools
import math
import os
import weakref
import zlib

from .... import callers
from ....hooks.table import BATCHES, RATES, REPLICAS
from ..reader import Reader
from ..weights import names_of, plain
from . import groups
from .checksums import NotReadable, combined, of_arguments, sum_of_bits

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from .groups import Group, Ranks

FIRST_STEPS = 20
"""The steps in a row that are looked at after each start. Later, only the powers of two are."""
MAX_GROUPS = 8
"""The most groups that are looked at. An optimizer for each parameter would otherwise fill the reports."""
MAX_PASSES = 16
"""The number of a step's forward passes whose inputs count."""
MAX_MARKS, MAX_NAMES_BYTES = 1024, 2400
"""The most parameters of a group that can be named, and the room for their names in one message."""
MAX_STATE_TENSORS = 8
_BATCHES = "batches"


def look_after(step: int, first_step: int) -> int:
    """Return the next step that is looked at. All ranks must agree on it without a word, so no clock has a say."""
    return step + 1 if step + 1 < first_step + FIRST_STEPS else 1 << step.bit_length()


class _Track:
    """The steps of one optimizer since the last start."""

    def __init__(self, number: int, step: int) -> None:
        self.number, self.step = number, step - 1
        self.first_step = self.due_step = step


class _Passes:
    """The forward passes that have gone through one wrapper in a step."""

    def __init__(self) -> None:
        self.sums = False
        self.users: set[int] = set()
        """The numbers of the optimizers that have used their gradients."""


class Looks:
    """The looks of one process. ``act`` runs a function unless that could be noticed, as during a graph's capture.

    Args:
        own_step: returns the number of completed steps if the script's loop counts them, and otherwise None.
    """

    def __init__(
        self,
        torch: Any,
        tell: Callable[..., None],
        own_step: Callable[[], int | None],
        act: Callable[..., None],
    ) -> None:
        self._torch, self._tell, self._own_step, self._act = torch, tell, own_step, act
        self.wrappers, self._is_on = groups.Wrappers(), True
        self._forget()

    def _forget(self) -> None:
        self.reader = Reader(self._torch)
        self.wants_passes = self._is_on
        """Whether the next step is looked at."""
        self._tracks: weakref.WeakKeyDictionary[Any, _Track] = weakref.WeakKeyDictionary()
        self._count = 0
        self._keys: set[int] = set()
        self._passes: weakref.WeakKeyDictionary[Any, _Passes] = weakref.WeakKeyDictionary()
        self._inputs: dict[Ranks, list[tuple[list[object], list[Any]]] | None] = {}
        self._line_of_pass = ""
        self._is_summing = True
        """Whether no look has found a step whose passes were kept from summing."""

    def begin(self) -> None:
        """Start over, at a step at which all ranks do so."""
        self._is_on = True
        self._forget()
        self._tell("LooksAgain")

    def lose_count(self) -> None:
        """Stop until the next ``begin``, unless no step was made. The ranks may no longer number their steps alike."""
        if self._count:
            self.stop()

    def stop(self) -> None:
        self._is_on = self.wants_passes = False

    def before_update(self, optimizer: Any) -> None:
        if not self._is_on:
            return
        track, completed = self._tracks.get(optimizer), self._own_step()
        if track is None:
            self._count += 1
            track = self._tracks[optimizer] = _Track(self._count, 1 + (completed or 0))
        track.step = track.step + 1 if completed is None else completed + 1
        leads = track.number == 1 or len(self._tracks) == 1
        if track.step >= track.due_step:
            track.due_step = look_after(track.step, track.first_step)
            self._act(self._look, optimizer, track, leads)
        if leads:
            self.wants_passes = track.step + 1 >= track.due_step
        if self.reader.queue:
            self._act(self.reader.poll)

    def summed_replicas(self, parameters: dict[int, Any]) -> tuple[dict[Ranks, list[int]], bool]:
        """Implement ``Rank.summed_replicas``."""
        if not groups.is_rank_of_job():
            return {}, False
        keys, has_summed = groups.summed_among(parameters, self.wrappers)
        return keys, has_summed and self._is_summing

    def note_pass_of_ddp(self, wrapper: Any, arguments: object) -> None:
        if self._torch.is_grad_enabled():
            if (passes := self._passes.get(wrapper)) is None or passes.users:
                passes = self._passes[wrapper] = _Passes()
            passes.sums |= bool(wrapper.require_backward_grad_sync)
            self._note_inputs(self.wrappers.ranks_of(wrapper), [wrapper.process_group], arguments)

    def note_pass_of_fsdp(self, state: Any, arguments: object) -> None:
        context = state._state_ctx
        if context.iter_forward_root is not None or not self._torch.is_grad_enabled():
            return
        # Before the first pass, the context does not list the states yet.
        meshes = [
            group.mesh_info.mesh
            for each in context.all_states
            for group in _groups_in(each)
            if group is not None
        ]
        if meshes and all(mesh == meshes[0] for mesh in meshes):
            mesh = meshes[0]
            self._note_inputs(
                groups.along(mesh, range(mesh.ndim)), mesh.get_all_groups(), arguments
            )

    def _note_inputs(self, ranks: Ranks, own_groups: list[Any], arguments: object) -> None:
        if ranks not in self._inputs:
            is_compared = BATCHES.is_on and len(ranks) > 1 and groups.is_rank_of_job()
            is_compared = is_compared and not groups.may_share_batches(ranks, own_groups)
            self._inputs[ranks] = [] if is_compared else None
            self._line_of_pass = self._line_of_pass or callers.line_of_training()
        if (passes := self._inputs[ranks]) is not None and len(passes) < MAX_PASSES:
            try:
                passes.append(of_arguments(self._torch, arguments))
            except (NotReadable, self._torch.OutOfMemoryError):
                self._inputs[ranks] = None

    def _look(self, optimizer: Any, track: _Track, has_inputs: bool) -> None:
        if not groups.is_rank_of_job():
            return
        for group in groups.groups_of(optimizer, track.number, self.wrappers):
            key = combined([group.ranks, group.are_replicas, group.labels])
            if self._admits(key, lambda: self._describe(key, group, optimizer)):  # noqa: B023
                self._look_at(key, group, optimizer, track)
        if has_inputs:
            self._look_at_inputs(track.step)

    def _admits(self, key: int, describe: Callable[[], None]) -> bool:
        if key not in self._keys and len(self._keys) < MAX_GROUPS:
            self._keys.add(key)
            describe()
        return key in self._keys

    def _describe(self, key: int, group: Group, optimizer: Any) -> None:
        """Tell the worker of a group, with the state in which its optimizer begins."""
        is_first = str(group.ranks[0]) == os.environ.get("RANK")
        is_named = is_first and group.are_replicas and REPLICAS.is_on
        names = _packed(_names(group)) if is_named else ""
        # A replay would take a use of the attribute for the script's.
        known = vars(optimizer).get("state", {})
        states = [known[parameter] for parameter in group.parameters if parameter in known]
        counts = [state["step"] for state in states if isinstance(state, dict) and "step" in state]
        count: Any = counts[0] if counts else 0
        slots = (slot for state in states if isinstance(state, dict) for slot in state.values())
        tensors = [part for slot in slots if (part := self._plain(slot)) is not None]
        scalars = [sum_of_bits(self._torch, tensor) for tensor in tensors[:MAX_STATE_TENSORS]]
        is_tensor = type(count) is self._torch.Tensor and count.numel() == 1
        line, size = callers.line_of_training(), len(group.ranks)

        def tell(values: list[Any]) -> None:
            step = values.pop() if is_tensor else count
            step = int(step) if RATES.is_on and type(step) in (int, float) and step >= 0 else None
            self._tell("Grouped", key, size, line, names, step, combined(values))

        self.reader.read([*scalars, *([count.reshape(()).long()] if is_tensor else [])], tell)

    def _look_at(self, key: int, group: Group, optimizer: Any, track: _Track) -> None:
        step, rate, route = track.step, self._rate(optimizer), self._route(group, track)
        self._is_summing &= route == "wrapper"
        parameters = group.parameters if group.are_replicas and REPLICAS.is_on else []
        gradients = [parameter.grad for parameter in parameters]
        tensors = dict(enumerate(map(self._plain, [*parameters, *gradients])))
        places, count = [at for at, part in tensors.items() if part is not None], len(parameters)

        def tell(values: list[Any]) -> None:
            by_place = dict(zip(places, values))
            sums = [by_place.get(at, 0) for at in range(2 * count)]
            # A power of two leaves a rest of this prime, so that one flipped bit always changes a mark.
            marks = bytes(value % 251 for value in sums[: min(count, MAX_MARKS)])
            replica = [combined(sums[:count]), combined(sums[count:]), route] if values else None
            self._tell("Looked", key, [step, rate, replica], base64.b64encode(marks).decode())

        self.reader.read([sum_of_bits(self._torch, tensors[at]) for at in places], tell)

    def _rate(self, optimizer: Any) -> list[float] | None:
        """Return the fields of an optimizer's ``Rate``, or None if a rate is no number on the host."""
        rates = [options.get("lr") for options in optimizer.param_groups]
        rates = [rate.item() if self._is_on_host(rate) else rate for rate in rates]
        are_known = all(isinstance(rate, (int, float)) and math.isfinite(rate) for rate in rates)
        return [float(rates[0]), combined(map(float, rates))] if RATES.is_on and are_known else None

    def _route(self, group: Group, track: _Track) -> str:
        """Return the ``Route`` of the forward passes since an optimizer's last look."""
        route = "wrapper"
        for passes in map(self._passes.get, group.wrappers):
            if passes is None or track.number in passes.users:
                return "bypass"
            passes.users.add(track.number)
            route = route if passes.sums else "no_sync"
        return route

    def _look_at_inputs(self, step: int) -> None:
        inputs, self._inputs = self._inputs, {}
        for ranks, passes in inputs.items():
            key = combined([ranks, _BATCHES])
            fields = key, len(ranks), self._line_of_pass, "", None, 0
            if passes and self._admits(key, functools.partial(self._tell, "Grouped", *fields)):
                others = [value for plain_values, _ in passes for value in plain_values]
                scalars = [scalar for _, of_pass in passes for scalar in of_pass]
                self.reader.read(scalars, functools.partial(self._tell_batch, key, step, others))

    def _tell_batch(self, key: int, step: int, others: list[object], values: list[Any]) -> None:
        if values:  # without a tensor, the model gets its data in some other way
            self._tell("Looked", key, [step, None, None, combined([*others, *values])], "")

    def _plain(self, tensor: Any) -> Any:
        """Return the part of a tensor that can be read, or None. Offloading frees the storage of one that keeps its shape."""
        part = plain(self._torch, tensor)
        return part if part is not None and part.untyped_storage().nbytes() >= part.nbytes else None

    def _is_on_host(self, value: Any) -> bool:
        return type(value) is self._torch.Tensor and value.is_cpu and value.numel() == 1


def _groups_in(state: Any) -> list[Any]:
    """Return the groups of parameters of an FSDP2 module. Older releases of torch have one, or None."""
    return vars(state).get("_fsdp_param_groups") or [vars(state).get("_fsdp_param_group")]


def _names(group: Group) -> list[str]:
    modules = [wrapper.module for wrapper in group.wrappers]
    names = names_of({*map(id, group.parameters)}, modules or None)
    return [names.get(id(parameter), "") for parameter in group.parameters[:MAX_MARKS]]


def _packed(names: list[str]) -> str:
    """Return as many of the first names as fit into a message, compressed."""
    while len(data := zlib.compress("\n".join(names).encode(errors="replace"))) > MAX_NAMES_BYTES:
        names = names[: len(names) * 3 // 4]
    return base64.b64encode(data).decode()
