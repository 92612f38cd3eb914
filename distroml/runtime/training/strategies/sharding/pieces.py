"""The parameter regions that this rank holds, with their optimizer state, in live and in serialized form."""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.manifest import MODEL_PREFIX
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.state.modules.module_names import parameters_by_name, plain_names
from distroml.runtime.training.state.serialization import optimizer_prefix
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.memory_layout import laid_out
from distroml.runtime.training.state.values.plain_values import from_plain
from distroml.runtime.training.state.values.tensor_bytes import dtype_name
from distroml.runtime.training.strategies.sharding.cutting import Cut, Part
from distroml.runtime.training.strategies.sharding.optimizers.kinds import is_known, needing_whole
from distroml.runtime.training.strategies.sharding.optimizers.updating import (
    ShardedOptimizer,
    Slots,
)


class Pieces:
    """The parameter regions and optimizer state that this rank holds.

    After the first ``take``, the optimizers' ``step`` updates only these regions of the sharded parameters.

    Args:
        cut: the regions of each sharded parameter. Other parameters belong to the state common to all ranks.
        in_model: whether the model keeps whole parameters, of which the held tensors are views.

    Raises:
        DistroMLError: a parameter cannot be sharded, or not in this way.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Mapping[str, Optimizer],
        cut: Cut,
        device: torch.device,
        *,
        in_model: bool = False,
    ) -> None:
        self.cut, self.device, self._in_model = cut, device, in_model
        named, saved = parameters_by_name(model), saved_names(model)
        for name in cut:
            dtype_name(named[name].dtype)
            if name not in saved:
                raise DistroMLError(
                    f"The model's state_dict leaves out or changes the parameter '{name}', so it cannot be sharded. Let "
                    "state_dict return it, or use distributed.strategy: zero."
                )
        self.saved_as = {saved_name: name for name in cut for saved_name in saved[name]}
        """The parameter behind each name in a checkpoint; a tied one has several."""
        self.forms = {name: torch.empty_like(named[name], device="meta") for name in cut}
        """Shape, dtype and strides of each whole parameter."""
        self.parameters: dict[str, nn.Parameter] = {}
        self.names: dict[Tensor, str] = {}
        self.held: dict[int, dict[str, Tensor]] = {}
        """The held tensors, by piece and parameter name."""
        self.parts: dict[str, list[Part]] = {name: [] for name in cut}
        """The held tensors with their regions, by parameter name."""
        self.gradient_memory: dict[int, dict[str, Tensor]] = {}
        """The gradient buffers of the held tensors. They outlive generations, so a recovery does not reallocate them.
        """
        self.changed: set[str] = set()
        """The parameters whose shards have changed since the last gather, which clears this set. Equal on all ranks."""
        self.before_update: Callable[[], None] = lambda: None
        self.after_update: Callable[[set[str]], None] = lambda names: None
        """A callback that runs after each optimizer step, as ``before_update`` runs before it."""
        self._optimizers: dict[str, ShardedOptimizer] = {}
        self._addresses: dict[str, int] = {}
        """The address of each parameter's memory when the held views of it were created."""
        self._has_taken = False
        self.follow(model, optimizers)

    def close(self) -> None:
        """Remove the hooks from the optimizers."""
        for optimizer in self._optimizers.values():
            optimizer.close()

    # --- following the user's code -----------------------------------------------------------------------------

    def follow(self, model: nn.Module, optimizers: Mapping[str, Optimizer]) -> None:
        """Track parameters and optimizers that the user's code has replaced.

        Raises:
            DistroMLError: a replacement does not fit the existing partitioning.
        """
        self._model = model
        if self._in_model or not self.parameters:
            self.follow_parameters()
        for key, known in list(self._optimizers.items()):
            if optimizers.get(key) is not known.optimizer:
                self._optimizers.pop(key).close()
        for key, optimizer in optimizers.items():
            if key not in self._optimizers:
                self._check_cut_suits(optimizer)
                self._optimizers[key] = ShardedOptimizer(
                    optimizer, self.names, self.parts, self._begin_update, self._end_update
                )
            if self._has_taken and not self._optimizers[key].is_cut:
                self._optimizers[key].hold({})

    def follow_parameters(self) -> None:
        """Track parameter objects of the model that have been replaced, or given new memory."""
        named = parameters_by_name(self._model)
        for name in self.cut:
            if name not in named:
                raise _changed_form(name)
            if named[name] is not self.parameters.get(name):
                self.names.pop(self.parameters.get(name), None)
                self.parameters[name], self.names[named[name]] = named[name], name
        self._follow_memory()

    def _follow_memory(self) -> None:
        """Recreate the held views of parameters whose memory was replaced by ``parameter.data = ...``."""
        for name, parameter in self.parameters.items() if self._in_model else ():
            if parameter.data_ptr() != self._addresses.get(name):
                now, form = torch.empty_like(parameter, device="meta"), self.forms[name]
                if (now.shape, now.dtype, now.stride()) != (form.shape, form.dtype, form.stride()):
                    raise _changed_form(name)
                self._addresses[name] = parameter.data_ptr()
                for part in self.parts[name]:
                    part.values.data = parameter.data[part.region.index]

    def _check_cut_suits(self, optimizer: Optimizer) -> None:
        for name in sorted(needing_whole({"": optimizer}, self.parameters)):
            if len(self.cut[name]) > 1:
                raise DistroMLError(
                    f"The optimizer {type(optimizer).__name__} needs whole parameters, and '{name}' is split into parts. Use an "
                    "elementwise one such as AdamW, or make it in build_optimizer and use distributed.strategy: zero."
                )

    def _begin_update(self) -> None:
        self.before_update()
        self._follow_memory()

    def _end_update(self, names: set[str]) -> None:
        self.changed |= names
        self.after_update(names)

    # --- saving and loading pieces -----------------------------------------------------------------------------

    def parameter_of(self, saved_name: str) -> str | None:
        """Return the sharded parameter that a checkpoint tensor belongs to, or None if it is common to all ranks."""
        slot = self._slot_named(saved_name)
        return self.saved_as.get(saved_name) if slot is None else slot[1]

    def region_of(self, piece: int, saved_name: str, shape: tuple[int, ...]) -> Region | None:
        """Return the region of a checkpoint tensor that belongs to ``piece``, or None if none does."""
        name = self.parameter_of(saved_name)
        region = None if name is None else self.cut[name].get(piece)
        return region if region is None or region.shape == shape else Region.whole(shape)

    def initial(
        self, piece: int, values: Iterable[tuple[Tensor, Tensor]] | None = None
    ) -> StateBlob:
        """Return the initial weights of ``piece``.

        Args:
            values: pairs of a parameter and its initial values. By default they are read from the model.
        """
        if values is None:
            values = ((weight, weight.data) for weight in self.parameters.values())
        parts = {}
        for parameter, whole in values:
            name = self.names.get(parameter, "")
            if (region := self.cut.get(name, {}).get(piece)) is not None:
                part = whole.detach()[region.index]
                parts[name] = part if self._in_model else part.clone()
        return self.weights_at_rest(piece, parts)

    def give(self) -> dict[int, StateBlob]:
        """Serialize the held pieces with their optimizer state, without copying their tensors."""
        self._follow_memory()
        blobs = {piece: self.weights_at_rest(piece, held) for piece, held in self.held.items()}
        for key, optimizer in self._optimizers.items():
            for name, part in self._all_parts():
                blob = blobs[part.piece]
                for slot, tensor in optimizer.tensors_of(name, part).items():
                    _put(blob, f"{optimizer_prefix(key)}{name}.{slot}", tensor, part.region)
                if values := optimizer.values_of(name, part):
                    blob.values.setdefault(key, {})[name] = values
        return blobs

    def take(self, pieces: Mapping[int, StateBlob]) -> None:
        """Replace this rank's weight shards and optimizer state with ``pieces``, without copying where possible.

        Raises:
            DistroMLError: the pieces belong to a different model.
        """
        self._follow_memory()
        self.held = {piece: self._weights_from(piece, pieces[piece]) for piece in sorted(pieces)}
        for name, regions in self.cut.items():
            own_pieces = [piece for piece in self.held if piece in regions]
            self.parts[name] = [
                Part(piece, regions[piece], self.held[piece][name]) for piece in own_pieces
            ]
        tensors: dict[tuple[int, str, str], Slots] = defaultdict(dict)
        for piece, blob in pieces.items():
            for saved_name, tensor in blob.tensors.items():
                if (slot_key := self._slot_named(saved_name)) is not None:
                    key, name, slot = slot_key
                    tensors[piece, key, name][slot] = tensor
        for key, optimizer in self._optimizers.items():
            slots_by_part = {}
            for name, part in self._all_parts():
                sent = pieces[part.piece].values.get(key, {}).get(name)
                plain = from_plain(sent) if sent else copy.deepcopy(optimizer.plain.get(name, {}))
                slots_by_part[part] = plain | tensors[part.piece, key, name]
            optimizer.hold(slots_by_part)
        self.changed, self._has_taken = set(self.cut), True

    def _all_parts(self) -> Iterator[tuple[str, Part]]:
        return ((name, part) for name, parts in self.parts.items() for part in parts)

    def _slot_named(self, saved_name: str) -> tuple[str, str, str] | None:
        """Parse a checkpoint name into (optimizer, parameter, slot), or return None if it is not sharded optimizer
        state.
        """
        for key in self._optimizers:
            prefix = optimizer_prefix(key)
            name, _, slot = saved_name.removeprefix(prefix).rpartition(".")
            if saved_name.startswith(prefix) and name in self.cut:
                return key, name, slot
        return None

    def weights_at_rest(self, piece: int, parts: Mapping[str, Tensor]) -> StateBlob:
        blob = StateBlob({}, {})
        for saved_name, name in self.saved_as.items():
            if name in parts:
                _put(blob, saved_name, parts[name], self.cut[name][piece])
        return blob

    def _weights_from(self, piece: int, blob: StateBlob) -> dict[str, Tensor]:
        held: dict[str, Tensor] = {}
        for saved_name, name in self.saved_as.items():
            region, saved = self.cut[name].get(piece), blob.tensors.get(saved_name)
            if region is None or name in held:
                continue
            if saved is None or saved.shape != region.sizes:
                raise DistroMLError(
                    f"The checkpoint does not fit the model that build_model made: it has no '{name}' of shape "
                    f"{list(region.shape)}."
                )
            parameter, form = self.parameters[name], self.forms[name]
            if self._in_model:
                values = parameter.data[region.index].copy_(saved)
            else:
                strides = torch.empty_like(form[region.index]).stride()
                values = laid_out(saved.to(self.device, form.dtype), strides)
            held[name] = values.detach()
            vars(held[name]).update(vars(parameter))  # optimizers may read custom attributes
        return held

    # --- the common part ---------------------------------------------------------------------------------------

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Expose only the common part of the optimizers' state within the block, so that it can be saved or loaded."""
        with ExitStack() as stack:
            for optimizer in self._optimizers.values():
                stack.enter_context(optimizer.set_aside())
            yield

    @contextmanager
    def stand_ins(self) -> Iterator[dict[str, Tensor]]:
        """Give the sharded parameters their full shapes in one scratch buffer, and yield them by checkpoint name."""
        size_bytes = max((form.nbytes for form in self.forms.values()), default=0)
        scratch = torch.empty(size_bytes, dtype=torch.uint8, device=self.device)
        before = {name: parameter.data for name, parameter in self.parameters.items()}
        try:
            for name, form in self.forms.items():
                flat = scratch[: form.nbytes].view(form.dtype)
                self.parameters[name].data = flat.as_strided(form.shape, form.stride())
            yield {saved: self.parameters[name].data for saved, name in self.saved_as.items()}
        finally:
            for name, data in before.items():
                self.parameters[name].data = data

    def share_plain_slots(self, group: RankGroup) -> None:
        """Gather the optimizers' non-tensor state, such as counters, into the common part. This is a collective call."""
        for _, optimizer in sorted(self._optimizers.items()):
            if not is_known(optimizer.optimizer):
                own_values = {
                    name: optimizer.values_of(name, part) for name, part in self._all_parts()
                }
                gathered = gather_values(group, own_values, dict[str, Any])
                optimizer.plain = {
                    n: from_plain(values) for of_rank in gathered for n, values in of_rank.items()
                }


def saved_names(model: nn.Module) -> dict[str, list[str]]:
    """Return each parameter's names in a checkpoint, omitting parameters that ``state_dict`` drops or transforms."""
    names = {id(parameter): name for name, parameter in parameters_by_name(model).items()}
    plain = plain_names(model)
    saved: dict[str, list[str]] = {}
    for key, entry in model.state_dict(keep_vars=True).items():
        if id(entry) in names:
            saved.setdefault(names[id(entry)], []).append(MODEL_PREFIX + plain(key))
    return saved


def _put(blob: StateBlob, saved_name: str, tensor: Tensor, region: Region) -> None:
    blob.tensors[saved_name] = tensor.detach()
    if tensor.shape == region.sizes != region.shape:
        blob.regions[saved_name] = region


def _changed_form(name: str) -> DistroMLError:
    return DistroMLError(
        f"The parameter '{name}' was removed, or given another shape, type or memory format, after it had been sharded. Do "
        "that in build_model, or use distributed.strategy: data_parallel."
    )
