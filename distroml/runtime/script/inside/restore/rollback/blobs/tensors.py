"""Conversion of a rank's state to content-addressed blobs, and back."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Concatenate, Final, NamedTuple, ParamSpec, TypeVar

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.kept import weights
from distroml.runtime.script.inside.restore.rollback.blobs.buckets import Buckets
from distroml.runtime.script.inside.restore.rollback.blobs.device import OwnDevice
from distroml.runtime.script.inside.restore.rollback.blobs.layout import (
    Layout,
    Sharding,
    layout_of,
)
from distroml.runtime.script.inside.restore.rollback.blobs.weights import Table, Weights
from distroml.runtime.script.inside.restore.rollback.plans import Digest
from distroml.runtime.script.inside.state.capture import addresses, pickling, scalers, shards
from distroml.runtime.script.inside.state.capture.digests import digests_of
from distroml.runtime.script.inside.state.capture.models import (
    ModelState,
    check_same_names,
    outermost,
)
from distroml.runtime.script.inside.state.capture.optimizers import (
    innermost,
    optimizers_within,
    restore_optimizers,
    states_of,
)
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.stateful import parameters_of
from distroml.runtime.training.state.values.variables.native import is_sharded, local_of

_Find = Callable[[Digest], Tensor]
LEFT_OUT: Final = b""
"""Stands for the digest of a gradient that the script has dropped."""
P = ParamSpec("P")
T = TypeVar("T")


class Captured(NamedTuple):
    """A rank's state. Its tensors are the script's own, so copy them before the script changes them."""

    tensors: list[Tensor]
    parameter_count: int
    """The number of leading ``tensors`` that are parameters."""
    frozen: set[int]
    """The indices of those that need no gradient."""
    outline: Callable[[Sequence[Digest]], bytearray]
    """A function that returns the manifest, given the digests of the tensors."""
    gradients: range = range(0)
    """The indices of the gradients, if the manifest can do without them. It does if their digests are ``LEFT_OUT``."""
    with_gradients: Sequence[Tensor] = ()
    """The parameters that have those."""
    parameters: Sequence[Tensor] = ()
    """The script's own objects, of which the leading ``tensors`` are this rank's part."""


class Outline(NamedTuple):
    """The manifest of a rank's state, which refers to its other blobs."""

    position: bytes
    buckets: list[Any]
    tensors: list[tuple[Digest, torch.dtype, tuple[int, ...]]]
    """The digest, dtype and shape of the parameters, then of the tensors in the four pickles."""
    parameters: list[str]
    replaced: list[str]
    """The places to which training has given other tensors than they had before the loop."""
    models: bytes
    gradients: bytes
    optimizers: bytes
    others: bytes
    trained_count: int
    """The number of leading ``tensors`` that belong to the models and optimizers."""

    @property
    def trained(self) -> set[Digest]:
        return {blob for blob, *_ in self.tensors[: self.trained_count]} - {LEFT_OUT}


class Resharded(NamedTuple):
    """A rank's part of a state that other ranks have captured."""

    outline: Outline
    """The manifest of one of those."""
    tensors: list[Tensor]
    shardings: Mapping[int, Sharding | None]
    """The sharding of each tensor that was a DTensor or is one now, by its number."""


def trained_blobs(outline: Tensor) -> set[Digest]:
    """Return the blobs of a manifest whose digests ``State.restore`` checks."""
    return decoded(outline).trained


def position_in(outline: Digest, find: _Find) -> Any:
    """Return the ``position`` passed to ``capture``, which a loop may need before it can restore state.

    ``outline`` is the digest of the state's manifest, and ``find`` returns a blob by its digest.
    """
    return pickling.loads(decoded(find(outline)).position)


def _on_own_device(
    method: Callable[Concatenate[State, P], T],
) -> Callable[Concatenate[State, P], T]:
    def run(state: State, /, *arguments: P.args, **named: P.kwargs) -> T:
        with state.device.entered():
            return method(state, *arguments, **named)

    return run


class State:
    """An inventory's state, convertible to and from blobs. Create it before the first step.

    The models and optimizers are restored first, then the other parts, and last the random generators.
    """

    def __init__(self, inventory: Inventory) -> None:
        self._modules, self._others = outermost(inventory.modules), inventory
        submodules = [child for module in self._modules.values() for child in module.modules()]
        self._engines = shards.engines_among(submodules)
        self._optimizers = [
            optimizer
            for optimizer in optimizers_within(inventory.optimizers)
            if not any(engine.owns(optimizer) for engine in self._engines)
        ]
        wrappers = [module for module in submodules if isinstance(module, DistributedDataParallel)]
        self._buckets = [Buckets(wrapper) for wrapper in wrappers]
        self.device = OwnDevice(self._with_gradients())
        self._randomness = Randomness(self.device.other_generators)
        self._originals = addresses.Originals(self._roots() | self._buffers())
        self._layout: list[tuple[str, bool]] = []
        self._table = Table(self._modules, self._optimizers)

    @property
    def optimizers(self) -> list[Optimizer]:
        """The torch optimizers that perform the updates, including those inside DeepSpeed engines."""
        candidates = [*self._optimizers, *(innermost(engine.optimizer) for engine in self._engines)]
        return [
            optimizer for optimizer in dict.fromkeys(candidates) if isinstance(optimizer, Optimizer)
        ]

    @property
    def modules(self) -> Mapping[str, nn.Module]:
        """The models that are not part of another one."""
        return self._modules

    def with_modules(self, modules: Mapping[str, nn.Module]) -> State:
        """Return the state with other models, or the same ones under other names."""
        others = replace(self._others, optimizers=self._optimizers)
        return State(replace(others, models=[*modules.values()], names=[*modules], wrappers=()))

    def bucket_orders(self) -> list[list[int]]:
        """Return the order in which each DDP wrapper has got its gradients."""
        return [buckets.state_dict()[0] for buckets in self._buckets]

    def close(self) -> None:
        """Remove the hooks of a state of which no snapshot will be taken."""
        for buckets in self._buckets:
            buckets.stop_watching()

    def settle_buckets(self, orders: Sequence[list[int]]) -> None:
        """Make the DDP wrappers regroup their buckets now, as those of the other ranks have long done."""
        for buckets, order in zip(self._buckets, orders, strict=True):
            buckets.settle(order)

    def weights(self) -> dict[str, Tensor]:
        """Return this rank's part of each parameter, or nothing if they are not laid out as in the last ``capture``.

        It calls no ``state_dict``, which would make FSDP2 drop whole weights, and gather them again in the next step.
        """
        parameters = shards.own_parameters(ModelState(self._modules, self._optimizers))
        if _layout_of(parameters) != self._layout:
            return {}
        return {name: local_of(parameter) for name, parameter in parameters.items()}

    @_on_own_device
    def trained_tensors(self) -> list[Tensor]:
        """Return the tensors of the models and optimizers, which mostly make up a snapshot. It raises like ``capture``."""
        apart, *_ = self._take_apart(self._read(), self._with_gradients())
        apart.dumps([engine.state_dict() for engine in self._engines])
        for tensor in apart.tensors:
            pickling.check_storable(tensor)
        return apart.tensors

    def parameter_bytes(self) -> int:
        """Return the size of this rank's part of the parameters."""
        parameters = shards.own_parameters(ModelState(self._modules, self._optimizers))
        return sum(local_of(parameter).nbytes for parameter in parameters.values())

    @_on_own_device
    def capture(
        self, position: Any = None, describe: Callable[[Layout], object] | None = None
    ) -> Captured:
        """Return the current state and ``position``, without copying the tensors.

        If something cannot be captured, this raises ``DistroMLError`` or whatever the script's objects raise.

        Args:
            describe: returns one more item for ``position``, which must then be a tuple.
        """
        now = self._read()
        state = now.state
        self._layout = _layout_of(state.parameters)
        owners = self._with_gradients()
        apart, models, gradients, optimizers, indices = self._take_apart(now, owners)
        trained_count = len(apart.tensors)
        with scalers.for_pickle():
            others = apart.dumps(self._other_parts(state))
        for tensor in apart.tensors:
            pickling.check_storable(tensor)
        roots = addresses.trained_roots(owners, self._optimizers)
        if describe is not None:
            slots = range(indices.stop, trained_count)
            layout = layout_of(state.parameters, self._optimizers, apart, _meshes_of(state), slots)
            position = (*position, describe(layout))
        outline = Outline(
            pickling.dumps(position),
            [buckets.state_dict() for buckets in self._buckets],
            [(b"", tensor.dtype, tuple(tensor.shape)) for tensor in apart.tensors],
            [*state.parameters],
            self._originals.replaced(roots | {addresses.BUFFERS: state.buffers}),
            models,
            gradients,
            optimizers,
            others,
            trained_count,
        )
        parameters = (
            parameter
            for module in state.modules.values()
            for parameter in torch_compat.parameter_table(module).values()
        )
        constant = {
            local_of(parameter).data_ptr()
            for parameter in parameters
            if parameter is not None and not parameter.requires_grad
        }
        frozen = {at for at, tensor in enumerate(apart.tensors) if tensor.data_ptr() in constant}
        sources = [*range(len(state.parameters)), *map(apart.number_of, now.other_sources())]
        forms = self._layout, [outline.tensors[at] for at in sources]
        table = self._table.of(now, [apart.tensors[at] for at in sources], forms)
        count, owners = len(owners), [owner for owner in owners if owner.grad is not None]
        if len(owners) != len(indices) or not apart.repeated.isdisjoint(indices):
            indices, owners = range(0), []  # some other part of the state has one of them
        encode = partial(_encoded, outline, table, sources, count)
        own = [*state.parameters.values()]
        return Captured(apart.tensors, len(own), frozen, encode, indices, owners, own)

    @_on_own_device
    def restore(self, digest: Digest, find: _Find, copy: pickling.Copy = Tensor.copy_) -> None:
        """Load the state whose manifest has ``digest`` into the script's objects. ``find`` returns blobs by digest.

        It raises like ``capture``, and may then leave the objects partly restored.
        """
        outline = decoded(find(digest))
        self._load(outline, [stored_tensor(entry, find) for entry in outline.tensors], None, copy)

    @_on_own_device
    def restore_resharded(self, part: Resharded, copy: pickling.Copy = Tensor.copy_) -> None:
        """Load a state of other ranks like ``restore``. A model may have gained or lost its DDP wrapper."""
        self._load(part.outline, part.tensors, part.shardings, copy)

    @_on_own_device
    def layout_like(self, names: Sequence[str]) -> tuple[Layout, list[tuple[int, ...]]]:
        """Return the layout and the local shapes of the parameters, in the order of their ``names`` in another process.

        Raises:
            DistroMLError: that process had other parameters.
        """
        state = self._read().state
        own = [*_renamed(dict.fromkeys(names), state.parameters)]
        check_same_names("parameter", own, state.parameters)
        parameters = {name: state.parameters[name] for name in own}
        layout = layout_of(parameters, (), pickling.Apart([]), _meshes_of(state), range(0))
        return layout, [tuple(local_of(parameter).shape) for parameter in parameters.values()]

    def flat_sharding(self) -> str:
        """Return the library that shards the models without DTensors, if one does."""
        if self._engines:
            return "DeepSpeed"
        return "FSDP1" if any(map(shards.is_hidden, self._modules.values())) else ""

    def _load(
        self,
        outline: Outline,
        stored: list[Tensor],
        shardings: Mapping[int, Sharding | None] | None,
        copy: pickling.Copy,
    ) -> None:
        """Load a manifest's tensors, which have other ``shardings`` if those are given."""
        state, expected = self._read().state, outline.trained
        apart = pickling.Apart(stored, _meshes_of(state), copy=copy)
        if shardings is not None:
            apart.shardings, trained = shardings, outline.tensors[: outline.trained_count]
            numbers = [number for number, (blob, *_) in enumerate(trained) if blob != LEFT_OUT]
            expected = {trained[number][0] for number in numbers if number not in shardings}
            expected |= {*digests_of([stored[number] for number in numbers if number in shardings])}
            outline = outline._replace(parameters=[*_renamed(dict.fromkeys(outline.parameters), state.parameters)])  # fmt: skip
            if len(outline.buckets) != len(self._buckets):
                outline = outline._replace(buckets=[([], True)] * len(self._buckets))
        with self._originals.kept(self._roots, outline.replaced) as targets:
            # First, since it has collectives, and what follows may fail on one rank alone.
            for wrapper, order in zip(self._buckets, outline.buckets, strict=True):
                wrapper.load_state_dict(order)
            self._restore_trained(state, outline, apart, targets.unshared | self._views(), copy)
        for wrapper in self._buckets:
            wrapper.place_gradients()
        self._check_restored(expected)
        others = apart.loads(outline.others)
        if shardings is not None:
            others = _rewrapped(others, state)
        self._restore_others(state, others, set(outline.replaced))

    def _restore_trained(
        self,
        state: ModelState,
        outline: Outline,
        apart: pickling.Apart,
        targets: Mapping[addresses.Place, Tensor],
        copy: pickling.Copy,
    ) -> None:
        extras, groups = apart.loads(outline.models)
        check_same_names("model", extras, self._modules)
        for name, module in self._modules.items():
            if extras[name]:
                module.load_state_dict(extras[name], strict=False)
        state.restore_parameters(dict(zip(outline.parameters, apart.tensors, strict=False)), copy)
        if apart.shardings is not None:
            groups = [[[*_renamed(dict.fromkeys(names), state.parameters)] for names in own] for own in groups]  # fmt: skip
        self._regroup(state, groups)
        gradients = apart.loads_into(outline.gradients, addresses.GRADIENTS, targets)
        for parameter, gradient in zip(self._with_gradients(), gradients, strict=True):
            parameter.grad = gradient
        restore_optimizers(
            self._optimizers,
            lambda: apart.loads_into(outline.optimizers, addresses.OPTIMIZERS, targets),
        )

    def _views(self) -> dict[addresses.Place, Tensor]:
        """Return the parts of DDP's buckets into which gradients are loaded, by place."""
        views = {
            parameter: view
            for buckets in self._buckets
            for parameter, view in buckets.views().items()
        }
        numbered = enumerate(self._with_gradients())
        return {
            (addresses.GRADIENTS, at): views[parameter]
            for at, parameter in numbered
            if parameter in views
        }

    def _roots(self) -> dict[str, Any]:
        return addresses.trained_roots(self._with_gradients(), self._optimizers)

    def _buffers(self) -> dict[str, Any]:
        return {addresses.BUFFERS: ModelState(self._modules, ()).buffers}

    def _read(self) -> Weights:
        """Return this rank's part of the models, and the ``state_dict`` of each."""
        # First, since it makes FSDP2 put its shards back where a forward pass has left whole weights.
        dicts = {name: shards.state_dict_of(module) for name, module in self._modules.items()}
        state = ModelState(self._modules, self._optimizers)
        state.parameters = shards.own_parameters(state)
        return Weights(state, dicts)

    def _take_apart(
        self, now: Weights, owners: Sequence[Tensor]
    ) -> tuple[pickling.Apart, bytes, bytes, bytes, range]:
        """Return the tensors of the models, gradients and optimizers, a pickle of each, and the gradients' indices."""
        apart = pickling.Apart([*now.parameters], _meshes_of(now.state))
        models, first = apart.dumps((now.extras, self._groups(now.state))), len(apart.tensors)
        gradients = apart.dumps([parameter.grad for parameter in owners])
        indices = range(first, len(apart.tensors))
        return apart, models, gradients, apart.dumps(states_of(self._optimizers)), indices

    def _groups(self, state: ModelState) -> list[list[list[str | None]]]:
        """Return the names of the parameters in each group of each optimizer."""
        names = {id(parameter): name for name, parameter in state.parameters.items()}
        return [
            [
                [names.get(id(parameter)) for parameter in group["params"]]
                for group in optimizer.param_groups
            ]
            for optimizer in self._optimizers
        ]

    def _regroup(self, state: ModelState, saved: list[list[list[str]]]) -> None:
        """Recreate the parameter groups that the script added in training. Their options are loaded later."""
        for optimizer, live, groups in zip(
            self._optimizers, self._groups(state), saved, strict=True
        ):
            if live and groups and live[0] and groups[0] and {*live[0]}.isdisjoint(groups[0]):
                raise DistroMLError("the two processes have their optimizers in another order")
            for names in groups[len(live) :]:
                if len(optimizer.param_groups) < len(groups):  # a wrapper may share the list
                    optimizer.add_param_group(
                        {"params": [state.parameters[name] for name in names]}
                    )

    def _check_restored(self, expected: set[Digest]) -> None:
        """Raise ``DistroMLError`` unless the restored model and optimizer tensors have the ``expected`` digests.

        This catches a ``load_state_dict`` that ignores or changes its input.
        """
        apart, *_ = self._take_apart(self._read(), self._with_gradients())
        if set(digests_of(apart.tensors)) != expected:
            raise DistroMLError("its models and optimizers did not take their state back unchanged")

    def _with_gradients(self) -> list[nn.Parameter]:
        """Return the parameters whose gradients are saved. A script may update some without an optimizer."""
        of_models = (member for module in self._modules.values() for member in module.parameters())
        parameters = dict.fromkeys([*of_models, *parameters_of(*self._optimizers)])
        return [parameter for parameter in parameters if not shards.is_gathered(parameter)]

    def _other_parts(self, state: ModelState) -> dict[str, Any]:
        return {
            "buffers": state.buffers,
            "persistent": state.persistent_buffers(),
            "flags": state.flags(),
            "engines": [engine.state_dict() for engine in self._engines],
            "others": self._others.state_dict(),
            "generators": self._randomness.state_dict(),
        }

    def _restore_others(self, state: ModelState, saved: dict[str, Any], replaced: set[str]) -> None:
        state.restore_buffers(saved["buffers"], replaced)
        state.restore_flags(saved["flags"])
        for engine, values in zip(self._engines, saved["engines"], strict=True):
            engine.load_state_dict(values)
        self._others.load_state_dict(saved["others"])
        # Add new buffers only now, because the script's variables refer to the initial buffers by index.
        state.add_buffers(saved["buffers"], saved["persistent"])
        self._randomness.load_state_dict(saved["generators"])  # last, since loading draws numbers


def _encoded(
    outline: Outline,
    table: bytes,
    sources: Sequence[int],
    gradient_count: int,
    digests: Sequence[Digest],
) -> bytearray:
    """Return the outline's blob: its pickle, and behind it the table for an export, which unpickling ignores."""
    tensors = [
        (digest, dtype, (0,) if digest == LEFT_OUT else shape)
        for digest, (_, dtype, shape) in zip(digests, outline.tensors, strict=True)
    ]
    if LEFT_OUT in digests:
        outline = outline._replace(gradients=pickling.dumps([None] * gradient_count))
    blob = bytearray(pickle.dumps((*outline._replace(tensors=tensors),)))
    weights.append(blob, table, [digests[at] for at in sources])
    return blob


def decoded(outline: Tensor) -> Outline:
    return Outline(*pickle.loads(outline.numpy().data))


def stored_tensor(entry: tuple[Digest, torch.dtype, tuple[int, ...]], find: _Find) -> Tensor:
    """Return one of a manifest's ``tensors``, as a view of its blob."""
    blob, dtype, shape = entry
    return torch.empty(shape, dtype=dtype, device="cpu") if 0 in shape else find(blob).view(dtype).view(shape)  # fmt: skip


def _renamed(saved: Mapping[str, T], live: Collection[str]) -> dict[str, T]:
    """Return ``saved`` under the ``live`` names that differ only in DDP's wrapper, which one rank alone may not have."""

    def bare(name: str) -> tuple[str, ...]:
        return tuple(word for word in name.split(".") if word != "module")

    names = {bare(name): name for name in live}
    return {name if name in live else names.get(bare(name), name): saved[name] for name in saved}


def _rewrapped(others: dict[str, Any], state: ModelState) -> dict[str, Any]:
    """Return the result of ``_other_parts`` for models that may have gained or lost a wrapper."""
    own, saved, modules = state.flags(), others["flags"], len(state.modules)
    if len(own) != len(saved):
        saved = own[:modules] + saved[len(saved) - len(state.parameters) :]
    return others | {
        "buffers": _renamed(others["buffers"], state.buffers),
        "persistent": [*_renamed(dict.fromkeys(others["persistent"]), state.buffers)],
        "flags": saved,
    }


def _layout_of(parameters: Mapping[str, Tensor]) -> list[tuple[str, bool]]:
    return [(name, is_sharded(parameter)) for name, parameter in parameters.items()]


def _meshes_of(state: ModelState) -> list[Any]:
    tensors = *state.parameters.values(), *state.buffers.values()
    return list(dict.fromkeys(tensor.device_mesh for tensor in tensors if is_sharded(tensor)))
