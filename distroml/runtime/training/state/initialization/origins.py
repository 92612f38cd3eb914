"""Tracks which tensors are copied or computed from others while user code builds a model or optimizer.

Values are tracked by storage, so views and ``Parameter(...)`` need no record. This also works on the meta device.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, UntypedStorage, nn
from torch.overrides import TorchFunctionMode

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.state.guards import uses_values

MAX_ORIGINS = 1_000_000
"""The maximum number of tracked values. Building a model creates thousands; only training creates this many."""

_COPIES = frozenset(("__deepcopy__", "clone"))
_CONVERSIONS = frozenset(
    ("bfloat16", "contiguous", "cpu", "cuda", "double", "float", "half", "to", "type", "type_as")
)
_CONSTANTS = frozenset(("constant_", "fill_", "zero_"))
_DRAWS = frozenset(("bernoulli_", "kaiming_uniform_", "normal_", "random_", "uniform_"))
_NUMBERS = frozenset(("__array__", "__bool__", "__float__", "__int__", "item", "numpy", "tolist"))
_WITHOUT_VALUES = frozenset(
    ("detach_", "get_device", "grad_fn", "is_contiguous", "is_meta", "is_quantized", "ndimension", "nelement", "retains_grad",
     "set_", "share_memory_")
)  # fmt: skip
"""Functions that do not touch tensor elements, in addition to those that ``uses_values`` knows."""


class Part(NamedTuple):
    """The view of a tracked value that one tensor covers."""

    origin: Origin
    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]


@dataclass(eq=False, slots=True)
class Origin:
    """A node in the provenance graph, recording how one value of a storage was produced."""

    number: int
    inputs: tuple[Origin, ...] = ()
    copy_of: Part | None = None
    is_conversion: bool = False
    """Whether it is a copy that may have taken the place of its source, as after ``model.half()``."""
    is_written: bool = False
    """Whether it was made in place."""
    constant: Any = None
    """The number that it was filled with, over an earlier initialization."""


class Origins(TorchFunctionMode):
    """A thread-local torch function mode that records the provenance of every tensor value."""

    def __init__(self) -> None:
        super().__init__()
        self.before_use: Callable[[str, list[Tensor]], None] | None = None
        """Called before the function of this name reads or changes the elements of these tensors."""
        self.as_numbers: set[Origin] = set()
        """The values that were converted to Python or NumPy numbers, for example by ``item``."""
        self._now: WeakKeyDictionary[UntypedStorage, Origin] = WeakKeyDictionary()
        self._count = 0

    def of(self, tensor: Tensor) -> Origin:
        """Return the origin of a tensor's current value. The tensor must satisfy ``is_trackable``."""
        storage = tensor.untyped_storage()
        if storage not in self._now:
            self._now[storage] = self._new()
        return self._now[storage]

    def part_of(self, tensor: Tensor) -> Part:
        offset = int(tensor.storage_offset())
        return Part(self.of(tensor), offset, tuple(tensor.shape), tensor.stride())

    def sources_of(self, tensor: Tensor) -> Iterator[tuple[Part, bool]]:
        """Yield a tensor's view and its chain of copy sources, each with whether only conversions lie between."""
        part, is_converted = self.part_of(tensor), True
        yield part, True
        while (source := part.origin.copy_of) and (source.shape, 0) == (part.shape, part.offset):
            is_converted &= part.origin.is_conversion
            part = source
            yield part, is_converted

    def alive(self) -> dict[UntypedStorage, Origin]:
        """Return the storages that still exist."""
        return dict(self._now)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.compiler.is_compiling() or not _uses_values(func):
            return func(*args, **kwargs)
        name, inputs = getattr(func, "__name__", ""), _followed(*args, *kwargs.values())
        if self.before_use is not None:
            self.before_use(name, inputs)
        result = func(*args, **kwargs)
        if inputs and self._count < MAX_ORIGINS:
            self._note(name, inputs, args, kwargs, result)
        return result

    def _note(self, name: str, inputs: list[Tensor], args: Any, kwargs: Any, result: Any) -> None:
        if name in _NUMBERS:
            self.as_numbers.add(self.of(inputs[0]))
        elif name == "__setitem__" or (name.endswith("_") and not name.endswith("__")):
            arguments = [*args, *kwargs.values()]
            for target in _followed(arguments[0]):
                self._now[target.untyped_storage()] = self._written(name, target, arguments[1:])
        else:
            outs = {id(tensor) for tensor in _followed(kwargs.get("out"))}
            read = [tensor for tensor in inputs if id(tensor) not in outs]
            viewed = {tensor.untyped_storage() for tensor in read}
            for output in _followed(result):
                if output.untyped_storage() not in viewed:
                    self._now[output.untyped_storage()] = self._made(name, read)

    def _made(self, name: str, read: list[Tensor]) -> Origin:
        if not read or name not in _COPIES | _CONVERSIONS:
            return self._new(*read)
        origin = self._new(read[0])
        origin.copy_of, origin.is_conversion = self.part_of(read[0]), name in _CONVERSIONS
        return origin

    def _written(self, name: str, target: Tensor, others: list[Any]) -> Origin:
        read = _followed(*others)
        is_whole = target.nbytes == target.untyped_storage().nbytes()
        if not is_whole or (name != "copy_" and name not in _CONSTANTS | _DRAWS):
            origin = self._new(target, *read)
        elif name == "copy_" and read and read[0].shape == target.shape:
            origin = self._made("clone", read)
        else:
            origin = self._new(*read)
            if name in _CONSTANTS and not read and self.of(target).is_written:
                origin.constant = others[0] if others else 0
        origin.is_written = True
        return origin

    def _new(self, *inputs: Tensor) -> Origin:
        self._count += 1
        if self._count == MAX_ORIGINS:
            say(
                f"The adapter has computed {MAX_ORIGINS:,} tensors before the first step. Copies of the model that it makes "
                "from now on are not tracked, and do not get its initial weights."
            )
        return Origin(self._count, tuple(map(self.of, inputs)))


def descendants(origins: Collection[Origin], roots: Collection[Origin]) -> set[Origin]:
    """Return the ``origins`` that are in ``roots`` or transitively depend on one of them."""
    seen, waiting = set(origins), list(origins)
    users: dict[Origin, list[Origin]] = {}
    while waiting:
        origin = waiting.pop()
        for parent in origin.inputs:
            users.setdefault(parent, []).append(origin)
            if parent not in seen:
                seen.add(parent)
                waiting.append(parent)
    reached = seen.intersection(roots)
    waiting = list(reached)
    while waiting:
        new = set(users.get(waiting.pop(), ())) - reached
        reached |= new
        waiting += new
    return reached.intersection(origins)


def is_trackable(value: object) -> bool:
    """Return whether a value can be tracked: a dense tensor with storage and without custom dispatch."""
    if not issubclass(type(value), Tensor):
        return False
    tensor: Any = value
    is_plain = type(tensor) is Tensor or (
        type(tensor).__torch_function__ is nn.Parameter.__torch_function__
        and type(tensor).__torch_dispatch__ is Tensor.__torch_dispatch__
    )
    return is_plain and tensor.layout == torch.strided and not tensor.is_nested and _stored(tensor)


def _stored(tensor: Tensor) -> bool:
    try:
        tensor.untyped_storage()
    except (NotImplementedError, RuntimeError):  # within vmap, for one
        return False
    return True


def _uses_values(func: Any) -> bool:
    name = getattr(func, "__name__", "")
    if name in ("__get__", "__set__"):
        name = getattr(func.__self__, "__name__", "")
    is_new = name.startswith("new_") or name.endswith("like")
    return not is_new and name not in _WITHOUT_VALUES and uses_values(func)


def _followed(*values: Any) -> list[Tensor]:
    """Return the trackable tensors among a PyTorch function's arguments or results."""
    flat = (item for value in values for item in _items(value))
    return [item for item in flat if is_trackable(item)]


def _items(value: Any) -> Collection[Any]:
    is_list = isinstance(value, (list, tuple)) and bool(value) and isinstance(value[0], Tensor)
    return value if is_list else (value,)
