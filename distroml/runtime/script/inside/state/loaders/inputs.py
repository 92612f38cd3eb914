"""The inputs of a loader other than data: RNGs, and variables of its dataset, sampler and collator."""

from __future__ import annotations

import itertools
import operator
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch

from distroml.runtime.script.inside.state.loaders import global_generators, values
from distroml.runtime.script.inside.state.loaders.values import ABSENT, GeneratorState, Values
from distroml.runtime.training.state.values.seeding import accelerator_in_use
from distroml.runtime.training.state.values.variables import members, native
from distroml.runtime.training.state.values.variables.encoding import encode
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.search import (
    Limits,
    Path,
    Variable,
    spelled,
    variables,
)
from distroml.runtime.training.torch_compat import LOADER_ITERATOR

MAX_ENTERED_LENGTH = 64
"""The length limit for searched containers. Longer ones hold samples rather than transforms."""
MAX_FINGERPRINTED_BYTES = 256 * 2**20
"""The size limit for fingerprinted arrays. Hashing larger ones would delay each epoch noticeably."""
KEPT_ITERATOR = {LOADER_ITERATOR: None, "_initial_iter_for_state_dict": False}
"""The attributes with which a loader keeps an iterator for its next pass, and their values while it has none.

Torch does so for persistent workers, and TorchData if ``state_dict`` is called before the first pass.
"""

_PARTS, _LOADER, _GLOBAL = "#parts", "loader", "#global"
_LOADED_STATE = _LOADER, "next_iter_state"
"""The path of the state that TorchData's loader got from a checkpoint, which differs in a replacement process."""
_DEVICE = _GLOBAL, "device"
_NO_PART_OF_LOADING = frozenset(
    (
        *("torch.Optimizer", "accelerate.Accelerator", "transformers.PreTrainedTokenizerBase"),
        *("transformers.Trainer", "lightning.Trainer", "pytorch_lightning.Trainer"),
    )
)


class Generators:
    """The random generators that a loader may use.

    These are the global ones, and those found from its dataset, sampler and collator, including through the script's
    globals.
    """

    def __init__(self, roots: dict[str, object]) -> None:
        self._roots = roots
        self._found: dict[Path, Variable] = {}
        self._global: dict[Path, Any] = {
            (_GLOBAL, "torch"): torch.default_generator,
            (_GLOBAL, "numpy"): global_generators.NUMPY,
            (_GLOBAL, "python"): global_generators.PYTHON,
        }

    def search(self) -> None:
        """Find the generators created since the last search."""
        limits = Limits(20_000, 10_000, MAX_ENTERED_LENGTH, _may_have_generators, _is_ignored)
        reachable = variables(self._roots, limits)
        self._found |= {
            variable.path: variable for variable in reachable if _is_generator(variable.value)
        }

    def read(self, *, with_global: bool = True) -> Values:
        """Return the state of each generator by its path."""
        states: Values = {}
        for path, variable in self._found.items():
            if _is_generator(value := _present(variable)):
                states[path] = global_generators.state_of(value)
        if not with_global:
            return states
        for path, value in self._global.items():
            states[path] = global_generators.state_of(value)
        if accelerator := accelerator_in_use():
            states[_DEVICE] = GeneratorState(accelerator.get_rng_state().numpy())
        return states

    def assign_all(self, states: Values) -> None:
        """Set the generators that exist in this process to what ``read`` has returned."""
        for path, state in states.items():
            self.assign(path, state)

    def assign(self, path: Path, state: bytes) -> bool:
        """Set the state of the generator at ``path``, and return whether it exists in this process."""
        if path == _DEVICE and (accelerator := accelerator_in_use()):
            accelerator.set_rng_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
        elif path in self._global:
            global_generators.restore(self._global[path], state)
        elif (variable := self._found.get(path)) is not None:
            if not _is_generator(_present(variable)):  # a replay began before it was made
                variable.assign(variable.value)
            native.set_generator_state(variable.read(), state)
        else:
            return False
        return True


class Inputs:
    """The random generators of a loader in the script's process, and those of its variables that have changed.

    Variables that never change are not restored, because some legitimately differ in a new process.
    """

    def __init__(self, roots: dict[str, object]) -> None:
        self._roots, self.generators = roots, Generators(roots)
        self._owners: dict[Path, Any] = {}
        self._members: dict[Path, dict[Any, Any]] = {}
        """The attributes or items of each tracked object at the last comparison."""
        self._copies: dict[Path, tuple[Any, Any]] = {}
        """Containers and arrays, each with a copy of what it first held."""
        self._changing: set[Path] = {_LOADED_STATE}
        self._too_large: set[Path] = set()
        self._earlier: Values = {}
        self._first: Values = {}
        """The values that the scalar ones among the changing variables had at first."""

    @property
    def has_open_iterator(self) -> bool:
        """Whether a stream holds an iterator or file in an attribute, from which the next pass may continue."""
        return any(
            "__next__" in info_of(type(value)).defines
            for path, owner in self._owners.items()
            if path == (_LOADER,) or _is_iterable_record(owner)
            for key, value in members.members_of(owner).items()
            if not _is_ignored(owner, key)
        )

    def search(self) -> None:
        """Find the objects that were added or replaced, and the containers that have changed."""
        reachable = variables(
            self._roots, Limits(4000, 500, MAX_ENTERED_LENGTH, _is_part, _is_foreign)
        )
        self._owners = {
            path: owner for path, owner in reachable.owners.items() if _has_names(owner)
        }
        self._compare_members()
        for variable in reachable:
            if variable.path in self._changing or variable.path[:-1] not in self._owners:
                continue
            if variable.path in self._copies:
                if values.differs_from_copy(*self._copies[variable.path]):
                    self._note_change(variable.path, variable.value)
            elif (copy := values.shallow_copy(variable.value)) is not None:
                self._copies[variable.path] = variable.value, copy

    def restart(self) -> None:
        """Rediscover the loader's generators and variables, and use their current values as the baseline."""
        self._members, self._copies, self._earlier = {}, {}, {}
        self.generators.search()
        self.search()

    def read(self, *, with_containers: bool = False, with_global: bool = True) -> Values:
        """Return the states of the generators, and the values of the variables that change."""
        self._compare_members()
        current: Values = {}
        for path in self._changing:
            if (held := self._members.get(path[:-1])) is not None:
                value = held.get(path[-1], ABSENT)
                if values.is_scalar(value):
                    current[path] = values.portable(path[-1], value)
                elif with_containers:
                    is_first = path in self._copies and self._copies[path][0] is value
                    current |= self._contents(path, value, is_in_place=is_first)
        return current | self.generators.read(with_global=with_global)

    def fingerprints(self) -> dict[Path, bytes]:
        """Return digests of the containers, arrays and tables of the dataset and the collator."""
        return {
            (*path, key): encode(value, _unless_data).digest()
            for path, owner in self._owners.items()
            if path[1:2] in (("dataset",), ("collator",))
            for key, value in members.members_of(owner).items()
            if _unless_data(value) is None
            and (*path, key) not in self._owners
            and not _is_ignored(owner, key)
        }

    def take_earlier_values(self) -> Values:
        """Return the former values of the variables that have changed for the first time since the last call."""
        earlier, self._earlier = self._earlier, {}
        return earlier

    def assign(self, inputs: Values) -> None:
        """Set generators and variables to the values that another process has read."""
        for path, value in inputs.items():
            if type(value) is GeneratorState:
                self.generators.assign(path, value)
            elif path[:-1] in self._owners:
                self._note_first(path, self._members[path[:-1]].get(path[-1], ABSENT))
                self._changing.add(path)
                values.write(self._owners[path[:-1]], path[-1], value)

    def changed_since(self, before: Values) -> set[tuple[int, object]]:
        """Return the owner's id and the name of each variable that differs from an earlier ``read``."""
        self.search()
        now = self.read(with_containers=True)
        changed = (path for path in now if before.get(path, ABSENT) != now[path])
        return {(id(self._owners[path[:-1]]), path[-1]) for path in changed if path[:-1] in self._owners}  # fmt: skip

    def rewind(self) -> None:
        """Give the scalar variables their first values. Another process's inputs lack those that had not changed yet."""
        self._compare_members()
        self.assign(self._first.copy())

    @contextmanager
    def constants_preserved(self) -> Iterator[None]:
        """Undo the assignments of a block to variables that have never changed otherwise."""
        before = {path: members.members_of(owner) for path, owner in self._owners.items()}
        try:
            yield
        finally:
            for path, owner in self._owners.items():
                for key in _changed_keys(owner, before[path], members.members_of(owner)):
                    if (*path, key) not in self._changing and key in before[path]:
                        members.assign(owner, key, before[path][key])

    def _compare_members(self) -> None:
        before = self._members
        self._members = {path: members.members_of(owner) for path, owner in self._owners.items()}
        for path, held in self._members.items():
            for key in _changed_keys(self._owners[path], before.get(path, held), held):
                if (*path, key) not in self._changing:
                    self._note_change((*path, key), before[path].get(key, ABSENT))

    def _note_first(self, path: Path, value: object) -> None:
        if path not in self._changing and values.is_scalar(value):
            self._first[path] = value

    def _note_change(self, path: Path, earlier: object) -> None:
        self._note_first(path, earlier)
        self._changing.add(path)
        if values.is_scalar(earlier):
            self._earlier[path] = earlier
        elif path in self._copies:
            self._earlier |= self._contents(path, self._copies[path][1], is_in_place=True)

    def _contents(self, path: Path, value: object, *, is_in_place: bool) -> Values:
        if path not in self._too_large:
            if (contents := values.contents_of(value, is_in_place=is_in_place)) is not None:
                return {path: contents}
            self._too_large.add(path)
        return {}


class WorkerVariables:
    """A detector of changes that loading makes in a loader worker, other than to RNGs and caches."""

    def __init__(self, roots: dict[str, object]) -> None:
        reachable = variables(roots, Limits(4000, 1000, MAX_ENTERED_LENGTH, _is_part, _is_ignored))
        self._owners = [
            (path, owner, members.members_of(owner))
            for path, owner in reachable.owners.items()
            if info_of(type(owner)).base not in (list, tuple)
        ]
        growing = (variable for variable in reachable if _extent(variable.value) is not None)
        self._extents = [(variable, _extent(variable.value)) for variable in growing]

    def first_change(self) -> str:
        """Return the name of a variable that has changed, or an empty string."""
        for path, owner, before in self._owners:
            for key in _changed_keys(owner, before, members.members_of(owner)):
                # Other objects are what a batch has left behind, such as an open shard.
                if type(before.get(key)) in (bool, int, float) or native.is_dense(before.get(key)):
                    return spelled((*path, key))
        return next(
            (
                variable.name
                for variable, first in self._extents
                if _extent(variable.value) != first
            ),
            "",
        )


def roots_of(loader: Any, *, with_attributes: bool = False) -> dict[str, object]:
    """Return the dataset, collator, samplers and generator of a loader or fetcher, as roots for a variable search.

    With ``with_attributes``, the loader's own attributes are a root too.
    """
    attributes = vars(loader)
    collator = attributes.get("collate_fn")
    if "transformers.RemoveColumnsCollator" in info_of(type(collator)).ancestors:
        collator = vars(collator)["data_collator"]
    parts = {"dataset": attributes.get("dataset"), "collator": collator}
    parts |= {name: attributes.get(name) for name in ("sampler", "batch_sampler", "generator")}
    return {_PARTS: parts, _LOADER: attributes} if with_attributes else {_PARTS: parts}


def of_samplers(inputs: Values) -> Values:
    """Return the inputs without the variables of the dataset and collator, but with their generators."""
    return {
        path: value
        for path, value in inputs.items()
        if type(value) is GeneratorState or path[1] not in ("dataset", "collator")
    }


def _changed_keys(owner: object, before: dict[Any, Any], now: dict[Any, Any]) -> list[Any]:
    if len(before) == len(now) and all(map(operator.is_, before.values(), now.values())):
        return []
    # A dict that gains items is compared as a container.
    keys = before.keys() & now.keys() if type(owner) is dict else before.keys() | now.keys()
    return [
        key
        for key in keys
        if not _is_same(before.get(key, ABSENT), now.get(key, ABSENT))
        and not _is_ignored(owner, key)
    ]


def _is_same(value: object, other: object) -> bool:
    return value is other or (
        type(value) is type(other) and values.is_scalar(value) and value == other
    )


def _extent(value: Any) -> object:
    """Return a marker that changes when a container or counter grows, or None for other values."""
    if type(value) in (list, deque) and value:
        return len(value), id(value[-1])
    if info_of(type(value)).kind == "container":
        return members.length_of(value)
    return repr(value) if type(value) is itertools.count else None


def _unless_data(value: Any) -> int | None:
    """Return None for plain data, which ``encode`` then includes, and a dummy reference for anything else.

    Arrow tables are excluded because they are immutable.
    """
    if native.is_dense(value) and value.nbytes > MAX_FINGERPRINTED_BYTES:
        return 0
    info = info_of(type(value))
    is_data = info.kind in ("container", "array", "table")
    return None if is_data and info.package not in ("datasets", "pyarrow") else 0


def _present(variable: Variable) -> object:
    return members.members_of(variable.owner).get(variable.path[-1])


def _is_generator(value: object) -> bool:
    return info_of(type(value)).kind == "generator"


def _is_iterable_record(value: object) -> bool:
    info = info_of(type(value))
    return info.kind == "record" and "__iter__" in info.defines


def _has_names(owner: object) -> bool:
    if type(owner) is dict:
        return "__name__" not in owner
    return info_of(type(owner)).kind in ("record", "function", "scope")


def _is_ignored(owner: object, name: object) -> bool:
    """Return whether an attribute is a cache, or an internal position that results from reading."""
    if type(name) is not str:
        return False
    is_position = name == "_state_dict" and info_of(type(owner)).package == "datasets"
    return is_position or "cache" in name or name.startswith("__") or name in KEPT_ITERATOR


def _is_foreign(owner: object, name: str) -> bool:
    """Return whether a variable is ignored or a global, which the training may change at any time."""
    return (type(owner) is dict and "__name__" in owner) or _is_ignored(owner, name)


def _is_part(variable: Variable) -> bool:
    """Return whether an object may take part in loading. Collators often refer to the model or trainer."""
    info = info_of(type(variable.value))
    if info.is_layer and _has_parameters(variable.value):
        return False
    return variable.path != _LOADED_STATE and not info.ancestors & _NO_PART_OF_LOADING


def _has_parameters(layer: Any) -> bool:
    parameters, _, layers = members.tables_of(layer)
    return bool(parameters) or any(
        _has_parameters(child) for child in layers.values() if child is not None
    )


def _may_have_generators(variable: Variable) -> bool:
    return info_of(type(variable.value)).is_users or _is_part(variable)
