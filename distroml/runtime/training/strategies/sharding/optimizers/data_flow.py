"""Checks that each step of an unknown optimizer is safe to shard, by tracing its data flow.

The trace records which parameters each tensor was computed from. An update must not depend on another parameter, a
slice may only be used elementwise, and nothing may be drawn at random. Tracing does not change the step's result.

Python numbers cannot be traced, so reading one from a tensor only causes a warning.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, reduce
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from distroml.errors import DistroMLError
from distroml.runtime.training.state.values.torch_calls import (
    TO_PYTHON,
    name_of,
    tensors_among,
    written_by,
)
from distroml.runtime.training.strategies.sharding.optimizers.kinds import (
    UpdatesBy,
    refusal,
    warn_of,
)
from distroml.runtime.training.torch_compat import FOR_MANY_TENSORS, has_storage, tree_leaves

_OVERWRITING = frozenset(("copy_", "zero_", "fill_", "data="))
_BY_ELEMENT = frozenset(
    (
        "absolute", "adagrad", "adam", "adamw", "and", "bfloat16", "bool", "contiguous", "copy", "cpu", "cuda", "data", "data=",
        "deepcopy", "detach", "divide", "double", "fill", "float", "floor_divide", "floordiv", "grad", "half", "iand", "imag",
        "int", "invert", "ior", "ipow", "isclose", "ixor", "long", "multiply", "negative", "or", "rdiv", "real", "requires_grad",
        "resize_as", "rpow", "rsub", "rtruediv", "sgd", "subtract", "to", "type", "type_as", "view_as_complex", "view_as_real",
        "xor", "zero",
    )
)  # fmt: skip
"""Elementwise operators that torch does not tag as pointwise, without outer underscores, _foreach or _fused."""
_TAKING_APART = frozenset(("unbind", "split", "__getitem__"))
_SIZES = frozenset(("shape", "size", "numel", "nelement", "__len__"))


class Share(NamedTuple):
    """The portion of a parameter that this rank holds during an optimizer step."""

    name: str
    piece: int | None
    """The piece that the portion belongs to, or None if the rank holds nothing of the parameter."""
    slice_of: torch.Size | None = None
    """The shape of the parameter, if this is only a part of it."""


@dataclass
class _Provenance:
    """The provenance of a tensor, shared with its views."""

    sources: frozenset[Share]
    step: int
    """The last optimizer step that wrote to the tensor."""
    weights_of: Share | None = None
    outside: frozenset[int] = frozenset()
    """The ids of the tensor's inputs that outlive a step outside the optimizer's ``state``."""
    entries: list[frozenset[Share]] | None = None
    """The sources of each element of a vector, such as the stacked norms of all parameters."""


class DataFlow(TorchFunctionMode):
    """A torch function mode that traces one optimizer's steps, for as long as the rank holds the same pieces.

    Args:
        layers: the optimizer and those inside of it.
    """

    def __init__(self, layers: Sequence[Optimizer]) -> None:
        super().__init__()
        self._layers, self._step = layers, 0
        self._memories = WeakIdKeyDictionary()
        self._read: dict[Share, Share | None] = {}
        """The shares read into Python numbers since their last update, each mapped to a share updated in between."""
        self._has_read = False
        self._sizes: list[tuple[torch.Size, torch.Size]] = []
        """The full shapes reported to the optimizer in this step, each with the real shape of the slice."""
        self._has_slices = self._has_entries = False
        self._written: dict[int, str] = {}
        """The ids of tensors outside ``state`` that this step wrote, mapped to the parameter they derive from."""
        self._used: set[int] = set()
        """The ids of tensors outside ``state`` that this step used for updates."""
        self.kept_outside: str | None = None
        """A parameter for which the optimizer has used a tensor of an earlier step that is not in its ``state``."""

    def add(self, share: Share, parameter: Tensor, slots: object) -> None:
        """Register a parameter, its gradient and its state ``slots`` as belonging to ``share``, before ``step``."""
        sources, step = frozenset((share,)), self._step + 1
        self._memories[parameter] = _Provenance(sources, step, share)
        self._has_slices |= share.slice_of is not None
        for tensor in tensors_among((parameter.grad, slots)):
            # Torch's own code reads the counts of steps for all parameters at once.
            may_count = tensor.numel() == 1 and tensor is not parameter.grad
            self._memories[tensor] = _Provenance(
                self._sources([tensor]) if may_count else sources, step
            )

    @contextmanager
    def step(self) -> Iterator[None]:
        """Trace the optimizer step that runs in the block.

        Raises:
            DistroMLError: the step's result would differ from that of an unsharded step.
        """
        self._step += 1
        self._read, self._has_read, self._sizes = {}, False, []
        self._written, self._used = {}, set()
        numbers, generators = self._numbers(), _generators()
        with self:
            yield
        for key, name in self._written.items():
            if key not in self._used:  # it is only kept for other code to read, like an average
                warn_of(self._layers[0], _kept_outside(name))
        if generators != _generators():
            raise self._is_random("random or numpy.random")
        for name, number in self._numbers().items() if self._has_read else ():
            if number != numbers.get(name):
                warn_of(self._layers[0], f"its step reads parameters and changes its own {name}")

    def check_common(self, common: object) -> None:
        """Raise ``DistroMLError`` if state that is saved as common to all ranks derives from this rank's parameters."""
        for share in self._sources(tensors_among(common)):
            raise self.keeps_outside(share.name)

    def keeps_outside(self, name: str) -> DistroMLError:
        """Return the error for optimizer state of parameter ``name`` that is stored outside ``state``."""
        return refusal(self._layers[0], _kept_outside(name))

    def _numbers(self) -> dict[str, str]:
        """Return the optimizer's floats that belong to no parameter, as strings so that NaN equals itself."""
        numbers: dict[str, str] = {}
        for at, layer in enumerate(self._layers):
            common = {k: v for k, v in getattr(layer, "state", {}).items() if isinstance(k, str)}
            attributes = {k: v for k, v in vars(layer).items() if isinstance(v, float)}
            groups = (item for group in layer.param_groups for item in group.items())
            for key, value in chain(attributes.items(), common.items(), groups):
                leaves = tree_leaves(value) if key != "params" else ()
                if floats := [leaf for leaf in leaves if isinstance(leaf, float)]:
                    name = f"'{key}'" + " (inner)" * bool(at)
                    numbers[name] = numbers.get(name, "") + repr(floats)
        return numbers

    # --- each call of torch ------------------------------------------------------------------------------------

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = name_of(func), kwargs or {}
        if self._has_slices and name in _SIZES and (whole := self._whole_shape(args[0])):
            reported = func(torch.empty(whole, device="meta"), *args[1:], **kwargs)
            if isinstance(reported, torch.Size):
                self._sizes.append((reported, args[0].shape))
            return reported
        if self._sizes:  # as in torch.zeros(parameter.shape)
            args = [
                next((own for reported, own in self._sizes if reported is argument), argument)
                for argument in args
            ]
        if _has_tag(name, torch.Tag.nondeterministic_seeded):
            raise self._is_random(name)
        result = func(*args, **kwargs)
        if name.startswith(FOR_MANY_TENSORS):
            for at in range(len(args[0])):
                output = result[at] if isinstance(result, list | tuple) else None
                self._follow(name, [_at(argument, at) for argument in args], {}, output)
        elif name.startswith("new_"):
            self._follow(name, (), {}, result)
        else:
            self._follow(name, args[:1] if name in ("to", "type_as") else args, kwargs, result)
        return result

    def _follow(self, name: str, args: Sequence[Any], kwargs: dict[str, Any], result: Any) -> None:
        written = written_by(name, args, kwargs)
        created = [tensor for tensor in tensors_among(result) if tensor not in self._memories]
        if not (written or created or name in TO_PYTHON):
            return
        options = [value for key, value in kwargs.items() if key != "out"]
        read = tensors_among((args[1:] if name in _OVERWRITING else args, options))
        sources, outside = self._note_read(read)
        if self._has_slices:
            self._check_slices(name, args, read, [*written, *created])
        if name in TO_PYTHON and sources:
            self._has_read = True
            self._read = dict.fromkeys(sources) | self._read
        entries = self._entries(name, args, read, [*written, *created])
        if entries is not None and name in _TAKING_APART:
            for tensor, own in zip(created, entries, strict=True):
                self._memories[tensor] = _Provenance(own, self._step, outside=outside)
            return
        for tensor in created:
            viewed = next((other for other in read if _is_view(tensor, other)), None)
            new = _Provenance(sources, self._step, outside=outside, entries=entries)
            self._memories[tensor] = new if viewed is None else self._memory(viewed)
        for tensor in written if name != "requires_grad_" else ():
            memory = self._memory(tensor)
            memory.entries = entries
            if memory.weights_of is not None:
                self._update(memory.weights_of, sources, outside)
                continue
            if memory.step < self._step and sources and tensor.numel() > 1:
                self._written[id(memory)] = next(iter(sources)).name
                memory.outside = frozenset((id(memory),))
            memory.sources, memory.step = sources, self._step
            memory.outside |= outside

    def _note_read(self, tensors: list[Tensor]) -> tuple[frozenset[Share], frozenset[int]]:
        """Record that ``tensors`` are read, and return the ``sources`` and ``outside`` of a result computed from them."""
        sources, outside = frozenset[Share](), frozenset[int]()
        for memory in map(self._memory, tensors):
            sources, outside = sources | memory.sources, outside | memory.outside
            if memory.step < self._step and memory.sources:
                outside |= {id(memory)}
                held = (share.name for share in memory.sources if share.piece is not None)
                self.kept_outside = next(held, self.kept_outside)
        return sources, outside

    def _entries(
        self, name: str, args: Sequence[Any], read: list[Tensor], changed: list[Tensor]
    ) -> list[frozenset[Share]] | None:
        """Return the sources of each element of a vector being built or split, or None if they are not tracked."""
        if name in ("stack", "cat"):
            is_vector = changed[0].shape == (len(read),) and all(
                tensor.numel() == 1 for tensor in read
            )
            self._has_entries |= is_vector
            return [self._sources([tensor]) for tensor in read] if is_vector else None
        if not self._has_entries:
            return None
        known = [self._memory(tensor).entries if tensor.dim() == 1 else None for tensor in read]
        entries = next(filter(None, known), None)
        if entries is None or any(
            vector and len(vector) != len(t) for vector, t in zip(known, read, strict=True)
        ):
            return None
        if name == "__getitem__":
            return [entries[args[1]]] if isinstance(args[1], int) else None
        if name in _TAKING_APART:
            return entries if len(changed) == len(entries) else None
        if not _is_by_element(name) or any(tensor.shape != (len(entries),) for tensor in changed):
            return None
        vectors = [vector for vector in known if vector and len(vector) == len(entries)]
        others = (tensor for tensor, own in zip(read, known, strict=True) if own not in vectors)
        common = self._sources(others)
        return [common.union(*sources) for sources in zip(*vectors, strict=True)]

    def _update(self, share: Share, sources: frozenset[Share], outside: frozenset[int]) -> None:
        """Check that a write to the weights of ``share`` depends on no other share."""
        self._used |= outside
        for other in sources - {share}:
            if other.name == share.name:
                raise self.keeps_outside(share.name)
            raise self._cross_parameter_error(
                f"its update of '{share.name}' depends on '{other.name}'"
            )
        if (earlier := self._read.pop(share, None)) is not None:
            warn_of(
                self._layers[0],
                f"it reads numbers from '{share.name}' before it updates '{earlier.name}', as for a norm of all gradients",
            )
        self._read = dict.fromkeys(self._read, share)

    def _check_slices(
        self, name: str, args: Sequence[Any], read: list[Tensor], changed: list[Tensor]
    ) -> None:
        for tensor in read:
            if self._whole_shape(tensor) is None:
                continue
            is_masked = name == "__setitem__" and getattr(args[1], "dtype", None) is torch.bool
            # ``max`` of one tensor has the tag too.
            is_reduced = any(other.dim() < tensor.dim() for other in changed)
            if not (is_masked or _is_by_element(name)) or (is_reduced and "complex" not in name):
                share = next(iter(self._sources([tensor])))
                raise refusal(
                    self._layers[0],
                    f"it applies {name} to '{share.name}', of which each worker has a slice",
                    UpdatesBy.ELEMENT,
                )

    def _memory(self, tensor: Tensor) -> _Provenance:
        """Return a tensor's provenance. An unknown tensor counts as older than the current step."""
        memory: _Provenance | None = self._memories.get(tensor)
        if memory is None:
            memory = self._memories[tensor] = _Provenance(frozenset(), 0)
        return memory

    def _sources(self, tensors: Iterable[Tensor]) -> frozenset[Share]:
        memories = filter(None, map(self._memories.get, tensors))
        return frozenset().union(*(memory.sources for memory in memories))

    def _whole_shape(self, tensor: Tensor) -> torch.Size | None:
        """Return the parameter's full shape if ``tensor`` was computed from a slice of it, else None."""
        return next((share.slice_of for share in self._sources([tensor]) if share.slice_of), None)

    def _cross_parameter_error(self, how: str) -> DistroMLError:
        reason = f"{how}, and each worker has only some of the parameters"
        return refusal(self._layers[0], reason, UpdatesBy.PARAMETER)

    def _is_random(self, source: str) -> DistroMLError:
        reason = f"it draws random numbers ({source}), which would depend on what each worker holds"
        return refusal(self._layers[0], reason)


def _kept_outside(name: str) -> str:
    return (
        f"it keeps a tensor that it computed from '{name}' elsewhere than in self.state[parameter], where other workers "
        "would get it from"
    )


@cache
def _has_tag(name: str, tag: torch.Tag) -> bool:
    operator: Any = getattr(torch.ops.aten, name, None)
    overloads = operator.overloads() if hasattr(operator, "overloads") else ()
    return any(tag in getattr(operator, overload).tags for overload in overloads)


@cache
def _is_by_element(name: str) -> bool:
    plain = reduce(str.removeprefix, FOR_MANY_TENSORS, name).strip("_")
    return plain in _BY_ELEMENT or plain.endswith("like") or _has_tag(plain, torch.Tag.pointwise)


def _at(argument: Any, place: int) -> Any:
    """Return the part of a foreach or fused call's argument that applies to the tensor at index ``place``."""
    return argument[place : place + 1] if isinstance(argument, list | tuple) else argument


def _is_view(tensor: Tensor, other: Tensor) -> bool:
    both = has_storage(tensor) and has_storage(other)
    return both and tensor.untyped_storage() is other.untyped_storage()


def _generators() -> object:
    """Return the states of Python's and numpy's generators.

    Outside the main thread this returns None, since the optimizer's draws could not be told from the main thread's.
    """
    if threading.current_thread() is not threading.main_thread():
        return None
    _, keys, *others = np.random.get_state()
    return random.getstate(), np.asarray(keys).tobytes(), others
