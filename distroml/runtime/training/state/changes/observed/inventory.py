"""Lists the variables of an adapter as a generation begins, and finds those that have changed since.

A variable is an attribute of an object or a class, a global, or a captured variable. A container counts as one value.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import islice
from operator import call, is_
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils.hooks import RemovableHandle

from distroml.runtime.training.state.changes.contents import MODULE_OWN
from distroml.runtime.training.state.changes.observed.marks import THOROUGH
from distroml.runtime.training.state.changes.observed.originals import Originals
from distroml.runtime.training.state.changes.observed.packing import ABSENT, NotCopied, Packed, pack
from distroml.runtime.training.state.changes.observed.roles import Role, Roles
from distroml.runtime.training.state.changes.places import Places
from distroml.runtime.training.state.modules.hooks import hooks_of
from distroml.runtime.training.state.train_state import TrainState, optimizers_of
from distroml.runtime.training.state.values.variables import members, native
from distroml.runtime.training.state.values.variables.kinds import SCALARS, class_attribute, info_of
from distroml.runtime.training.state.values.variables.search import (
    Limits,
    Path,
    Search,
    Variable,
    spelled,
)
from distroml.runtime.training.state.values.variables.user_code import is_user_code
from distroml.runtime.training.torch_compat import HOOKS_SUFFIX

MAX_VARIABLES, MAX_LENGTH = 100_000, 64
MAX_PROBES = 256
"""The maximum number of change probes. Each costs tens of nanoseconds per step."""
MAX_FIRST_BYTES, MAX_EACH_FIRST_BYTES = 8 * 2**20, 2**20
"""The total and per-variable size limits for copies of initial values, used to undo an interrupted step."""

_STATE = "state"


class Address(NamedTuple):
    """Identifies a variable in all processes."""

    owner: str
    name: str

    def __str__(self) -> str:
        return spelled((*self.owner.split("/"), self.name)).removeprefix("model.")


@dataclass(slots=True)
class _First:
    """A variable's fingerprint and value at the start of the generation."""

    mark: object
    value: object
    """A scalar, a ``Packed``, or a ``NotCopied``."""


class Inventory:
    """The variables that can be reached from the adapter, the model and their hooks."""

    def __init__(self) -> None:
        self.originals = Originals()
        self.unsearched = ""
        """The name of the first object that was beyond the limits."""
        self.probed: set[Address] = set()
        """The variables whose first change ``may_have_changed`` notices."""
        self._owners: dict[str, dict[str, _First]] = {}
        self._self_saving: set[str] = set()
        self._in_datasets: set[str] = set()
        self._homes: dict[int, Path] = {}
        self._probes: list[Callable[[], object]] = []
        self._expected: list[object] = []

    def take(self, places: Places, state: TrainState, tracked: Container[Address]) -> None:
        """Find all variables and record their current values, after ``set_up`` and recovery, as the baseline."""
        self._places, self._state = places, state
        self._first_new_hook = RemovableHandle.next_id
        roles = self.roles()
        self._add_weights(roles)
        self._owners[self.originals.add(_STATE, state, is_apart=True)] = {}
        self._self_saving.add(_STATE)
        self._search(roles, tracked)
        room_bytes = MAX_FIRST_BYTES
        for address, _, value in self._variables(roles, tracked):
            first = value
            if type(value) not in SCALARS:
                try:
                    first = pack(value, self.originals, min(room_bytes, MAX_EACH_FIRST_BYTES))
                    room_bytes -= len(first.data)
                except NotCopied as error:
                    first = type(error)(*error.args)  # its traceback would keep the value alive
            mark = self.originals.mark(value, THOROUGH)
            self._owners[address.owner][address.name] = _First(mark, first)

    def roles(self) -> Roles:
        return Roles(self._places, self._state)

    def changed(self, tracked: Container[Address]) -> dict[Address, Role]:
        """Return the untracked variables that differ from their initial values, and rebuild the probes."""
        roles, changed, unchanged = self.roles(), {}, []
        self._add_weights(roles)
        for address, owner, value in self._variables(roles, tracked):
            first = self._owners[address.owner].get(address.name)
            if first is not None and first.mark == self.originals.mark(value, THOROUGH):
                unchanged.append((address, owner, value))
            else:
                changed[address] = self.role_of(address, roles)
        # Layers have very many constants, and their public numbers are saved anyway.
        unchanged.sort(key=lambda entry: id(entry[1]) in roles.layers)
        probes = (
            (at, probe) for at, *rest in unchanged for probe in self._probes_of(at.name, *rest)
        )
        chosen = list(islice(probes, MAX_PROBES))
        self.probed, self._probes = {at for at, _ in chosen}, [probe for _, probe in chosen]
        self._expected = [*map(call, self._probes)]
        return changed

    def may_have_changed(self) -> bool:
        """Return whether a probe shows that an untracked variable may have changed. This takes microseconds."""
        try:
            return not all(map(is_, map(call, self._probes), self._expected))
        except (LookupError, ValueError, AttributeError):
            return True

    def role_of(self, address: Address, roles: Roles) -> Role:
        variable = self.owner_of(address), address.name, self.read(address)
        if roles.is_made_after_use(*variable) and self.was_empty(address):
            return Role.UNSAVED  # its saved state would wait for the new process to create it
        role = roles.of(*variable)
        if role is Role.UNSAVED and address.owner in self._in_datasets:
            return Role.SCRATCH  # reading changes them ahead of the steps, and in other threads
        return Role.COMMON if role is Role.UNSAVED and address.owner in self._self_saving else role

    def first_value(self, address: Address) -> Packed | NotCopied:
        """Return the copy of a variable's first value, or why there is none."""
        first = self._owners.get(address.owner, {}).get(address.name)
        value = ABSENT if first is None else first.value
        if isinstance(value, Packed | NotCopied):
            return value
        try:
            return pack(value, self.originals, MAX_EACH_FIRST_BYTES)
        except NotCopied as error:
            return error

    def was_empty(self, address: Address) -> bool:
        """Return whether a variable was missing, None or an empty container at first."""
        first = self._owners.get(address.owner, {}).get(address.name)
        return first is None or first.mark in (None, self.originals.mark([], THOROUGH))

    def owner_of(self, address: Address) -> Any:
        return self.originals.find(address.owner) if address.owner in self._owners else None

    def is_in_helper(self, address: Address) -> bool:
        """Return whether a variable belongs to a nested helper object, rather than the adapter, a layer or a Python
        module.
        """
        return "/" in address.owner and not self.is_in_layer(address)

    def is_in_layer(self, address: Address) -> bool:
        return info_of(type(self.owner_of(address))).is_layer

    def read(self, address: Address) -> Any:
        return members.members_of(self.owner_of(address)).get(address.name, ABSENT)

    def write(self, address: Address, value: object) -> None:
        if (owner := self.owner_of(address)) is None:
            raise LookupError("this process lacks the object that has it")
        if value is not ABSENT:
            members.assign(owner, address.name, value)
        elif self.read(address) is not ABSENT:
            members.delete(owner, address.name)

    def hooks(self) -> dict[str, object]:
        """Return the layer and optimizer hooks that are defined in user code, by name."""
        owners = *self._state.model.named_modules(), *optimizers_of(self._state).items()
        return {
            f"{path}.{name}.{at}".lstrip("."): hook
            for path, owner in owners
            for name, table in members.attributes_of(owner).items()
            if name.endswith(HOOKS_SUFFIX) and issubclass(type(table), dict) and table
            for at, hook in enumerate(filter(_is_users_hook, table.values()))
        }

    def newly_hooked(self) -> list[str]:
        """Return the names of the layers and parameters that have gained a user's hook since ``take``."""
        names = {
            name.removeprefix("model.")
            for name, table, key in hooks_of(self._state.model)
            if key >= self._first_new_hook and _is_users_hook(table[key])
        }
        return sorted(names)

    def _add_weights(self, roles: Roles) -> None:
        self.originals.follow_weights(
            tensor
            for layer in roles.layers.values()
            for table in members.tables_of(layer)[:2]
            for name, tensor in table.items()
            if roles.is_weight(layer, name)
        )

    def _search(self, roles: Roles, tracked: Container[Address]) -> None:
        def is_tracked(owner: object, name: str) -> bool:
            return Address(self.originals.key_of(owner) or "", name) in tracked

        def enters(variable: Variable) -> bool:
            is_library = info_of(type(variable.value)).kind == "library"
            return not (is_library or roles.is_closed(variable.value))

        search = Search(Limits(MAX_VARIABLES, 0, MAX_LENGTH, enters, ignores=is_tracked))
        search.homes = self._homes
        roots = {"self": self._places.adapter, "model": self._state.model, **self.hooks()}
        if info_of(type(self._state.module)).is_users:  # a wrapper around the model
            roots["module"] = self._state.module
        found = search.run(roots)
        self._homes = found.homes
        self.unsearched = spelled(found.exhausted.get("max_variables", ()))
        saving: set[Path] = set()
        datasets: set[Path] = set()
        for path, owner in found.owners.items():
            if path[:-1] in saving or roles.saves_itself(owner):
                saving.add(path)
            if path[:-1] in datasets or "torch.Dataset" in info_of(type(owner)).ancestors:
                datasets.add(path)
            if len(path) == 1 or info_of(type(owner)).kind != "container":
                key = self.originals.add(_key(path), owner, is_apart=True)
                self._owners[key] = {}
                self._self_saving |= {key} if path in saving else set()
                self._in_datasets |= {key} if path in datasets else set()
        for variable in found:
            info, name = info_of(type(variable.value)), str(variable.path[-1])
            if info.kind == "constant":
                continue
            is_data = info.kind in ("array", "container") and not roles.is_weight(
                variable.owner, name
            )
            if is_data and (
                variable.path[:-1] in saving
                or roles.of(variable.owner, name, variable.value) is Role.COMMON
            ):
                saving.add(variable.path)  # a recovery may recreate it, so it is not an original
            elif info.base not in (tuple, frozenset):
                self.originals.add(
                    _key(variable.path), variable.value, is_apart=roles.is_closed(variable.value)
                )

    def _variables(
        self, roles: Roles, tracked: Container[Address]
    ) -> Iterator[tuple[Address, Any, Any]]:
        for key, known in self._owners.items():
            if (owner := self.originals.find(key)) is None:
                continue
            held = {"values": owner.values} if key == _STATE else members.members_of(owner)
            internal = MODULE_OWN if info_of(type(owner)).is_layer else ()
            for name in {**known, **held}:
                if name in internal or type(name) is not str or name.startswith("__"):
                    continue
                address = Address(key, name)
                if address not in tracked and not roles.is_weight(owner, name):
                    yield address, owner, held.get(name, ABSENT)

    def _probes_of(self, name: str, owner: Any, value: Any) -> Iterator[Callable[[], object]]:
        """Yield functions that return the same object for as long as a simple variable is unchanged."""
        info, held = info_of(type(owner)), info_of(type(value))
        is_small_tensor = type(value) is Tensor and not native.is_large_array(value)
        is_data = held.kind in ("constant", "container") or is_small_tensor
        is_left_to_others = (info.is_layer and not info.is_users) or owner is self._state
        if not is_data or is_left_to_others or self.originals.is_apart(value):
            return
        place = self._places.get(owner, name)
        if place and not self._places.is_own(place):
            return
        if held.kind == "container" and members.length_of(value) > MAX_LENGTH:
            return
        if info.kind == "scope":
            yield partial(class_attribute(owner, "__dict__").get, name)
        elif type(owner) is dict:
            yield partial(owner.get, name)
        elif info.kind == "record" and name not in info.slots:
            yield partial(dict.get, info.dictionary.__get__(owner), name)
        elif info.kind == "function" and name in owner.__code__.co_freevars:
            cell = owner.__closure__[owner.__code__.co_freevars.index(name)]
            yield partial(getattr, cell, "cell_contents")
        elif name in info.slots:
            yield partial(info.slots[name].__get__, owner)
        if is_small_tensor:
            writes = native.writes_to(value)
            yield lambda: native.writes_to(value) == writes
        elif held.kind == "container" and held.base not in (tuple, frozenset):
            yield partial(held.base.__len__, value)  # small integers are always the same objects
            if held.base is list or held.base in members.MAPPINGS:
                keys = range(members.length_of(value)) if held.base is list else dict.keys(value)
                get = list.__getitem__ if held.base is list else dict.get
                yield from [partial(get, value, key) for key in keys]


def _key(path: Path) -> str:
    return "/".join(map(str, path))


def _is_users_hook(hook: Any) -> bool:
    while info_of(type(hook)).kind == "method":
        hook = members.members_of(hook)["#function"]
    info = info_of(type(hook))
    return is_user_code(hook.__module__) if info.kind == "function" else info.is_users
