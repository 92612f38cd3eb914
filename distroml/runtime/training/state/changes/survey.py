"""``Survey``: reads all code that runs in a step, and relates what it changes to the objects of a job."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

from torch import nn
from torch.optim import Optimizer

from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.changes import source
from distroml.runtime.training.state.changes.contents import MODULE_OWN, keeps_own_sums
from distroml.runtime.training.state.changes.merging.caches import with_local_setup
from distroml.runtime.training.state.changes.merging.lengths import with_matching_lengths
from distroml.runtime.training.state.changes.place import (
    Change,
    Place,
    is_number,
    with_inferred_rule,
)
from distroml.runtime.training.state.changes.reading import DIST, Findings, read, sources
from distroml.runtime.training.state.changes.rules import Rule
from distroml.runtime.training.state.changes.terms import ANY_OWNER, DATA, Key, Term
from distroml.runtime.training.state.modules.module_names import plain_names
from distroml.runtime.training.state.modules.rope import dynamic_caches
from distroml.runtime.training.state.values.variables.search import (
    Limits,
    Variable,
    View,
    variables,
)
from distroml.runtime.training.torch_compat import (
    HOOKS_SUFFIX,
    NormBase,
    buffer_table,
    parameter_table,
)

OF_ADAPTER = "self"
"""The path prefix of the adapter's attributes."""
MAX_HELPER_DEPTH = 3
"""The maximum nesting depth of helper objects that are searched for an attribute's owner."""


class Survey:
    """A static analysis of the buffers and attributes that a job's code changes.

    It covers ``train_step``, the layers' ``forward``, layer and optimizer hooks, ``evaluate`` and ``set_up``.

    Args:
        beside: the adapter's attributes that have a ``state_dict``.
    """

    def __init__(
        self,
        adapter: Any,
        model: nn.Module,
        optimizers: Mapping[str, Optimizer],
        beside: Mapping[str, Any],
    ) -> None:
        plain = plain_names(model)
        self._adapter, self._model = adapter, model
        self._layers = {id(module): (plain(name), module) for name, module in model.named_modules()}
        self._others = {
            id(module): (f"{OF_ADAPTER}.{name}.{path}".rstrip("."), module)
            for name, thing in beside.items()
            if isinstance(thing, nn.Module) and not keeps_own_sums(thing)
            for path, module in thing.named_modules()
            if id(module) not in self._layers
        }
        modules = self._others | self._layers
        self._owners: dict[int, tuple[str, Any]] = {**modules, id(adapter): (OF_ADAPTER, adapter)}
        state = Term(thing=SimpleNamespace(model=model, module=model))
        hooks = (hook for optimizer in optimizers.values() for hook in _hooks(optimizer, "step"))
        of_step = [read(adapter.train_step, [state, DATA, DIST])]
        of_step += [read(hook, [Term()] * 3, is_late=True) for hook in hooks]
        self.reads_model_late = any(
            id(module) in self._layers for found in of_step for module in found.late_objects
        )
        self._findings = [*of_step, *_read_layers([module for _, module in modules.values()])]
        self._findings += [more for finding in self._findings for more in self._read_calls(finding)]
        self._of_evaluation = read(adapter.evaluate, [state, DIST], is_late=True)
        # How often an evaluation calls these depends on the rank.
        for function in (adapter.forward, adapter.loss):
            for key in read(function, [Term(thing=model)] * (function == adapter.forward)).early:
                self._of_evaluation.late.pop(key, None)
        self._of_set_up = read(adapter.set_up, [DIST])
        self._find_helpers()

    @property
    def findings(self) -> list[Findings]:
        """The analysis results of every function, including ``evaluate`` and ``set_up``."""
        return [*self._findings, self._of_evaluation, self._of_set_up]

    def attributes(self) -> Iterator[Place]:
        """Yield every buffer and attribute of the layers, the adapter and its helper objects."""
        for key, (_, owner) in self._owners.items():
            buffers = buffer_table(owner).keys() if isinstance(owner, nn.Module) else ()
            yield from (self._place((key, name)) for name in {*vars(owner), *buffers} - MODULE_OWN)

    def helper_attributes(self) -> Iterator[Place]:
        """Yield the attributes of the user's other objects, such as those in dicts, closures and globals."""
        found = variables({"": self._model, OF_ADAPTER: self._adapter})
        plain = plain_names(self._model)
        for variable in found:
            owner, name = variable.owner, str(variable.path[-1])
            if id(owner) not in self._owners and _may_help(owner) and name in vars(owner):
                yield Place(
                    owner, name, variable.name if variable.path[0] else plain(variable.name[1:])
                )

    def places(self) -> list[Place]:
        """Return the buffers and attributes that change, with their rules, sorted identically on all workers."""
        changes: dict[Key, list[tuple[Findings, Key]]] = defaultdict(list)
        for found in self._findings:
            for key in {**found.early, **found.late}:
                for meant in self._meant_by(key, found):
                    changes[meant].append((found, key))
        used = _used(self._findings)
        exchanges = any(finding.exchanges for finding in (*self._findings, self._of_evaluation))
        # Only one instance of a layer class without side effects was analyzed, so match by class.
        kinds = {(type(self._owners[at][1]), name) for at, name in used if at in self._owners}
        steering = self._steering(used)
        places = {key: self._place(key) for key in self._changed_by_evaluation(used)}
        lazy_values: dict[Key, Findings] = {}
        for key, by in changes.items():
            place, kind = self._place(key), type(self._owners[key[0]][1])
            # Torch's layers are not read. They use no list that a hook keeps on them.
            is_log = isinstance(place.value, (list, dict, deque))
            is_used = (kind, key[1]) in kinds or (source.is_torch(kind) and not is_log)
            place = replace(place, is_used=is_used, guards=self._guards(by))
            known = [Change(*change, self._is_constant(*change, changes)) for change in by]
            places[key] = with_inferred_rule(
                place, known, exchanges=exchanges, steers=key[1] in steering
            )
            if len(by) == 1 and self._is_lazy_value(places[key], *by[0], changes):
                lazy_values[key] = known[0].found
        if arithmetic_flags.keeps_caches_whole():
            places = with_matching_lengths(with_local_setup(places, lazy_values), self._findings)
            places |= {place.key: place for place in self._of_dynamic_rope()}
        places |= dict(self._of_copies(places))
        for found in (self._of_evaluation, *self._read_calls(self._of_evaluation)):
            on_purpose = {
                other_key for key in found.late for other_key in self._meant_by(key, found)
            }
            for key in places.keys() & on_purpose:
                places[key] = replace(places[key], changes_in_evaluation=True)
        return sorted(places.values(), key=lambda place: place.path)

    def in_the_loss(self) -> Iterator[Place]:
        """Yield the attributes that affect the loss, except those that ``set_up`` assigns in each process."""
        for key in _used(self._findings) - self._of_set_up.early.keys():
            if key[0] in self._owners and not self._place(key).is_buffer:
                yield self._place(key)

    def _place(self, key: Key) -> Place:
        path, owner = self._owners[key[0]]
        return Place(owner, key[1], f"{path}.{key[1]}".lstrip("."))

    def _within(self, found: Findings) -> Iterator[nn.Module]:
        """Return the layers that the analyzed function may reach."""
        return (self._model if found.layer is None else found.layer).modules()

    def _read_calls(self, found: Findings) -> Iterator[Findings]:
        """Analyze method calls on unknown layers, as in a loop, by reading that method of every reachable layer."""
        for call in found.calls:
            for layer in self._within(found):
                function, _ = source.function_of(source.attribute_of(layer, call.name))
                if function and call.name != "forward" and not source.is_torch(function):
                    more = read(getattr(layer, call.name), call.arguments, is_late=call.is_late)
                    more.conditional |= {*more.early, *more.late} if call.is_conditional else set()
                    more.layer, more.used = found.layer, set()
                    yield more

    def _find_helpers(self) -> None:
        """Register the user's helper objects whose attributes a step changes."""
        changed = {
            owner for finding in self._findings for owner, _ in (*finding.early, *finding.late)
        }
        seen = {key for finding in self._findings for key in finding.owners}

        def helpers_in(variable: Variable) -> list[tuple[str, object]]:
            held = vars(variable.value) if len(variable.path) <= MAX_HELPER_DEPTH else {}
            return [
                (name, value)
                for name, value in reversed(held.items())
                if id(value) in seen and _may_help(value)
            ]

        # In reverse, since checkpoints have a helper under the last of its shortest paths.
        known = list(reversed(self._owners.values()))
        # A wrapper shares its layer's path.
        roots = {str(at): owner for at, (_, owner) in enumerate(known)}
        for variable in variables(roots, Limits(view=View(helpers_in))):
            if id(variable.value) in changed:
                path = ".".join(map(str, (known[int(variable.path[0])][0], *variable.path[1:])))
                self._owners.setdefault(id(variable.value), (path.lstrip("."), variable.value))

    def _meant_by(self, key: Key, found: Findings) -> list[Key]:
        at, name = key
        if at == ANY_OWNER:
            layers = self._within(found)
            # In a layer's code it may as well be an object that was made for this call.
            table = buffer_table if found.layer is not None else partial(source.table_of, name=name)
            keys = [(id(layer), name) for layer in layers if name in table(layer)]
        else:
            keys = [key] if at in self._owners else []
        return [
            other_key
            for other_key in keys
            if name not in MODULE_OWN and not self._is_weight(other_key)
        ]

    def _is_weight(self, key: Key) -> bool:
        _, owner = self._owners.get(key[0], ("", None))
        return isinstance(owner, nn.Module) and key[1] in parameter_table(owner)

    def _is_constant(self, found: Findings, key: Key, changed: Mapping[Key, Any]) -> bool:
        uses = sources(found.early.get(key, DATA).uses) - {key}
        return not any(other_key in changed or self._is_weight(other_key) for other_key in uses)

    def _is_lazy_value(
        self, place: Place, found: Findings, key: Key, changed: Mapping[Key, Any]
    ) -> bool:
        """Return whether a layer conditionally assigns a value that depends on nothing but its input's shape."""
        if (
            place.is_buffer
            or not place.in_forward
            or not (place.rule is Rule.ONCE or place.is_cache)
        ):
            return False
        uses = found.early[key].uses
        # The result of a call within a branch counts as a use of the branch's condition.
        conditions = {guard for guard, keys in found.guarded.items() if key in keys} - uses.keys()
        varies = any(
            other in changed or self._is_weight(other) for other in sources(uses) - conditions
        )
        return not varies and key in found.conditional | found.after_return

    def _guards(self, by: list[tuple[Findings, Key]]) -> tuple[tuple[Any, str] | None, ...]:
        return tuple(
            None if other_key is None else (self._owners[other_key[0]][1], other_key[1])
            for found, key in by
            for other_key in found.guarded.get(key, ())
            if other_key is None or (other_key != key and other_key[0] in self._owners)
        )

    def _steering(self, used: set[Key]) -> set[str]:
        """Return the names of attributes that feed state, other than logging, after ``dist.backward``."""
        return {
            name
            for found in self._findings
            for key, new in found.late.items()
            if key in used or self._owners.get(key[0], ("",))[0] != OF_ADAPTER
            for _, name in sources(new.uses) - {key}
        }

    def _changed_by_evaluation(self, used: set[Key]) -> Iterator[Key]:
        """Yield the numeric attributes that ``evaluate`` updates and later code reads, such as the best loss."""
        for key, new in self._of_evaluation.late.items():
            is_read = key in used or key in new.uses or key in self._of_evaluation.guarded
            if key[0] in self._owners and is_read and is_number(self._place(key).value):
                yield key

    def _of_dynamic_rope(self) -> Iterator[Place]:
        """Yield the frequencies and the length of each dynamic rotary embedding, as a cache that each worker keeps."""
        for at, (_, layer) in (self._others | self._layers).items():
            for names in dynamic_caches(layer):
                buffer, length = (
                    replace(self._place((at, name)), in_forward=True, changes_early=True)
                    for name in names
                )
                guards = ((layer, buffer.name),)
                yield replace(buffer, rule=Rule.RUNNING)
                yield replace(length, rule=Rule.LOCAL, has_history=True, guards=guards)

    def _of_copies(self, places: Mapping[Key, Place]) -> Iterator[tuple[Key, Place]]:
        """Yield the statistics buffers of teacher or averaged models with the rule ``MEAN``.

        They may be overwritten from the main model, so they must not be summed.
        """
        kinds = {type(module) for _, module in self._layers.values()}
        for at, (_, owner) in self._others.items():
            for name, tensor in buffer_table(owner).items():
                place = places.get((at, name)) or self._place((at, name))
                adds = type(owner) in kinds and place.rule in (Rule.SUM, Rule.TOTAL)
                if tensor is not None and (adds or isinstance(owner, NormBase)):
                    yield (at, name), replace(place, rule=Rule.MEAN, is_shared=True)


def _used(findings: list[Findings]) -> set[Key]:
    """Return the attributes that affect the loss, directly or through other attributes."""
    used = {key for finding in findings for key in finding.used}
    stored = [
        item for finding in findings for item in (*finding.early.items(), *finding.late.items())
    ]
    guarded = [item for finding in findings for item in finding.guarded.items()]
    count = -1
    while count != len(used):
        count = len(used)
        used |= {
            source_key for key, new in stored if key in used for source_key in sources(new.uses)
        }
        used |= {guard for guard, keys in guarded if not used.isdisjoint(keys)}
    return used


def _read_layers(layers: list[nn.Module]) -> Iterator[Findings]:
    without_changes: set[type] = set()
    for layer in layers:
        found = [read(hook, [Term(thing=layer)]) for hook in _hooks(layer, "forward")]
        function, _ = source.function_of(source.attribute_of(layer, "forward"))
        is_own = function and (not source.is_torch(function) or ".ao." in function.__module__)
        if is_own and type(layer) not in without_changes:
            found.append(read(layer.forward, []))
            if not found[-1].early:
                without_changes.add(type(layer))
        for finding in found:
            finding.layer = layer
            yield finding


def _hooks(owner: object, around: str) -> list[Any]:
    """Return all hooks of a module or optimizer for the method named ``around`` (``"forward"`` or ``"step"``)."""
    tables = (
        table
        for name, table in vars(owner).items()
        if name.endswith(HOOKS_SUFFIX) and around in name
    )
    return [hook for table in tables if isinstance(table, dict) for hook in table.values()]


def _may_help(thing: object) -> bool:
    has_own_class = not source.is_library(type(thing)) or isinstance(thing, SimpleNamespace)
    return has_own_class and hasattr(thing, "__dict__") and not isinstance(thing, (type, Optimizer))
