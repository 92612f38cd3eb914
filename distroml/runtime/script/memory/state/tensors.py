"""Turns a rank's state into blobs that are named by their contents, and back."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from distroml.errors import DistroMLError
from distroml.runtime.script.memory.plans import Digest
from distroml.runtime.script.memory.state import shards
from distroml.runtime.script.memory.state.buckets import Buckets
from distroml.runtime.script.snapshots import pickling
from distroml.runtime.script.snapshots.digests import digests_of
from distroml.runtime.script.snapshots.models import (
    ModelState,
    check_same_names,
)
from distroml.runtime.script.snapshots.optimizers import (
    innermost,
    optimizers_within,
    restore_optimizers,
    states_of,
)
from distroml.runtime.script.snapshots.randomness import Randomness
from distroml.runtime.script.snapshots.stateful import Accessors, Stateful
from distroml.runtime.training.state.values.variables.native import is_sharded, local_of
from distroml.runtime.training.step.optimizer_watch import parameters_of

_Find = Callable[[Digest], Tensor]


class Captured(NamedTuple):
    """A rank's state. The tensors are the script's own, so they must be copied before it goes on."""

    blobs: dict[Digest, Tensor]
    """The outline comes first."""
    frozen: set[Digest]


class _Outline(NamedTuple):
    """Describes a rank's state, and refers to its blobs."""

    position: bytes
    buckets: list[Any]
    tensors: list[tuple[Digest, torch.dtype, tuple[int, ...]]]
    """The parameters, then those of the three pickles."""
    parameters: list[str]
    models: bytes
    optimizers: bytes
    others: bytes
    trained_count: int
    """So many tensors belong to the models and optimizers."""


def position_in(outline: Digest, find: _Find) -> Any:
    """Return what ``capture`` was given, which a loop may need before it has any state to restore."""
    return pickling.loads(_outline(outline, find).position)


class State:
    """All that the steps of a loop change. Make it before the first step.

    Args:
        optimizers: those of torch, or wrappers that have one as ``optimizer``.
        others: all else. It is restored after the models and optimizers, and before the random generators.
    """

    def __init__(
        self,
        modules: Mapping[str, nn.Module],
        optimizers: Mapping[str, Any],
        others: Stateful | Accessors,
    ) -> None:
        self._modules, self._others = _outermost(modules), others
        submodules = [one for module in self._modules.values() for one in module.modules()]
        self._engines = shards.engines_among(submodules)
        self._optimizers = [
            one
            for one in optimizers_within(optimizers.values())
            if not any(engine.owns(one) for engine in self._engines)
        ]
        wrappers = [one for one in submodules if isinstance(one, DistributedDataParallel)]
        self._buckets = [Buckets(one) for one in wrappers]
        self._randomness = Randomness({})

    @property
    def optimizers(self) -> list[Optimizer]:
        """Those of torch that make the updates."""
        found = [*self._optimizers, *(innermost(one.optimizer) for one in self._engines)]
        return [one for one in dict.fromkeys(found) if isinstance(one, Optimizer)]

    def capture(self, position: object = None) -> Captured:
        """Raises ``DistroMLError``, or what the script's objects raise, where something cannot be copied."""
        state, dicts = self._read()
        apart, models, optimizers = self._take_apart(state, dicts)
        trained_count = len(apart.tensors)
        others = apart.dumps(self._other_parts(state))
        for one in apart.tensors:
            pickling.check_storable(one)
        named = [*zip(digests_of(apart.tensors), apart.tensors, strict=True)]
        outline = _Outline(
            pickling.dumps(position),
            [one.state_dict() for one in self._buckets],
            [(digest, one.dtype, tuple(one.shape)) for digest, one in named],
            [*state.parameters],
            models,
            optimizers,
            others,
            trained_count,
        )
        data = torch.frombuffer(bytearray(pickle.dumps((*outline,))), dtype=torch.uint8)
        blobs = {digest: one for digest, one in named if one.numel()}
        every = (one for module in self._modules.values() for one in module.parameters())
        constant = {local_of(one).data_ptr() for one in every if not one.requires_grad}
        frozen = {digest for digest, one in blobs.items() if one.data_ptr() in constant}
        return Captured({digests_of([data])[0]: data, **blobs}, frozen)

    def restore(self, digest: Digest, find: _Find) -> None:
        """Give the script's objects the captured state. Raises as ``capture``, and may leave them half restored."""
        outline = _outline(digest, find)
        # First, since it has collectives, and what follows may fail on one rank alone.
        for wrapper, order in zip(self._buckets, outline.buckets, strict=True):
            wrapper.load_state_dict(order)
        stored = [
            torch.empty(shape, dtype=dtype, device="cpu")
            if 0 in shape
            else find(blob).view(dtype).view(shape)
            for blob, dtype, shape in outline.tensors
        ]
        state, _ = self._read()
        apart = pickling.Apart(stored, _meshes_of(state))
        extras, groups, gradients = apart.loads(outline.models)
        check_same_names("model", extras, self._modules)
        for name, module in self._modules.items():
            if extras[name]:
                module.load_state_dict(extras[name], strict=False)
        state.restore_parameters(dict(zip(outline.parameters, stored, strict=False)))
        self._regroup(state, groups)
        for parameter, gradient in zip(self._optimized(), gradients, strict=True):
            parameter.grad = gradient
        restore_optimizers(self._optimizers, lambda: apart.loads(outline.optimizers))
        self._check_restored({blob for blob, *_ in outline.tensors[: outline.trained_count]})
        self._restore_others(state, apart.loads(outline.others))

    def _read(self) -> tuple[ModelState, dict[str, dict[str, Any]]]:
        """Return this rank's part of the models, and the ``state_dict`` of each."""
        # First, since it makes FSDP2 put its shards back where a forward pass has left whole weights.
        dicts = {name: shards.state_dict_of(one) for name, one in self._modules.items()}
        state = ModelState(self._modules, self._optimizers)
        state.parameters = shards.own_parameters(state)
        return state, dicts

    def _take_apart(
        self, state: ModelState, dicts: dict[str, dict[str, Any]]
    ) -> tuple[pickling.Apart, bytes, bytes]:
        """Return the tensors of the models and optimizers, and a pickle of what else each of the two has."""
        apart = pickling.Apart([*map(local_of, state.parameters.values())], _meshes_of(state))
        listed = {
            one.data_ptr() for one in (*apart.tensors, *map(local_of, state.buffers.values()))
        }
        extras = {
            name: {
                key: one
                for key, one in values.items()
                if not (isinstance(one, Tensor) and local_of(one).data_ptr() in listed)
            }
            for name, values in dicts.items()
        }
        models = extras, self._groups(state), [one.grad for one in self._optimized()]
        return apart, apart.dumps(models), apart.dumps(states_of(self._optimizers))

    def _groups(self, state: ModelState) -> list[list[list[str | None]]]:
        """Return the names of the parameters in each group of each optimizer."""
        names = {id(one): name for name, one in state.parameters.items()}
        return [
            [[names.get(id(one)) for one in group["params"]] for group in optimizer.param_groups]
            for optimizer in self._optimizers
        ]

    def _regroup(self, state: ModelState, saved: list[list[list[str]]]) -> None:
        """Give the optimizers the groups that the script had added in its steps. Their options come with their state."""
        for optimizer, live, groups in zip(
            self._optimizers, self._groups(state), saved, strict=True
        ):
            for names in groups[len(live) :]:
                if len(optimizer.param_groups) < len(groups):  # a wrapper may share the list
                    optimizer.add_param_group({"params": [state.parameters[one] for one in names]})

    def _check_restored(self, expected: set[Digest]) -> None:
        """Catch a ``load_state_dict`` that ignores or changes what it is given."""
        apart, *_ = self._take_apart(*self._read())
        if set(digests_of(apart.tensors)) != expected:
            raise DistroMLError("its models and optimizers did not take their state back unchanged")

    def _optimized(self) -> list[nn.Parameter]:
        found = dict.fromkeys(parameters_of(*self._optimizers))
        return [one for one in found if not shards.is_gathered(one)]

    def _other_parts(self, state: ModelState) -> dict[str, Any]:
        return {
            "buffers": state.buffers,
            "persistent": state.persistent_buffers(),
            "flags": state.flags(),
            "engines": [one.state_dict() for one in self._engines],
            "others": self._others.state_dict(),
            "generators": self._randomness.state_dict(),
        }

    def _restore_others(self, state: ModelState, saved: dict[str, Any]) -> None:
        state.restore_buffers(saved["buffers"])
        state.restore_flags(saved["flags"])
        for engine, values in zip(self._engines, saved["engines"], strict=True):
            engine.load_state_dict(values)
        self._others.load_state_dict(saved["others"])
        # Only now, since the script's variables refer to the buffers that all starts have by their number.
        state.add_buffers(saved["buffers"], saved["persistent"])
        self._randomness.load_state_dict(saved["generators"])  # last, since loading draws numbers


def _outline(digest: Digest, find: _Find) -> _Outline:
    return _Outline(*pickle.loads(find(digest).numpy().data))


def _outermost(modules: Mapping[str, nn.Module]) -> dict[str, nn.Module]:
    inner = {
        id(one) for module in modules.values() for one in module.modules() if one is not module
    }
    return {name: one for name, one in modules.items() if id(one) not in inner}


def _meshes_of(state: ModelState) -> list[Any]:
    tensors = *state.parameters.values(), *state.buffers.values()
    return list(dict.fromkeys(one.device_mesh for one in tensors if is_sharded(one)))
