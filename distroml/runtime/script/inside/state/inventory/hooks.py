"""Notices code that training has attached to a model or an optimizer, or removed from it, since no snapshot holds code.

A layer's attributes, such as a replaced ``forward``, are variables of the script, and are checked with those.
"""

from __future__ import annotations

import functools
import weakref
from collections import Counter
from collections.abc import Iterator, Mapping
from types import MethodType
from typing import Any, NamedTuple

from torch import nn
from torch.optim import Optimizer

from distroml.model.layout.obstacles import NoSnapshot, Obstacle
from distroml.runtime.script.inside.state.capture.models import outermost
from distroml.runtime.training import torch_compat

_WRAPPERS = (
    *(f"torch.{name}." for name in ("distributed", "nn.parallel", "optim", "profiler", "utils")),
    *("lightning.fabric.", "lightning_fabric.", "deepspeed.", "transformers.", "accelerate."),
    *(f"{torch_compat.COMPILER_PACKAGE}.", "distroml.", "wandb."),
)
"""The modules that attach their code when they first need it, and do so again in a new process."""
_STEP = "step"


class _Code:
    """A callable that equals only itself, or the same method of the same object."""

    def __init__(self, value: Any) -> None:
        self.value = value
        is_method = type(value) is MethodType
        self.key = (id(value.__func__), id(value.__self__)) if is_method else (id(value), 0)

    def __hash__(self) -> int:
        return hash(self.key)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Code) and self.key == other.key

    @property
    def is_of_wrapper(self) -> bool:
        function = self.value
        while isinstance(function, functools.partial | MethodType):
            function = function.__func__ if isinstance(function, MethodType) else function.func
        # ``functools.wraps`` overwrites ``__module__``.
        names = getattr(function, "__globals__", None)
        module = type(function).__module__ if names is None else names.get("__name__")
        return f"{module}.".startswith(_WRAPPERS)


class _Attachment(NamedTuple):
    owner: str
    table: str
    code: _Code


class Hooks:
    """The hooks that a restarted script would have when it loads a snapshot.

    Those are the ones from before its loops, with the changes that it makes at the top of the present epoch.
    """

    def __init__(self) -> None:
        self._owners: dict[str, nn.Module | Optimizer] = {}
        self._classes: list[tuple[str, weakref.ref[nn.Module], type]] = []
        self._initial = Counter(_global_hooks())
        self._expected = self._initial
        self._at_epoch_start: Counter[_Attachment] | None = None

    def watch(self, modules: Mapping[str, nn.Module], optimizers: Mapping[str, Optimizer]) -> None:
        """Include these objects, with the code that they have now unless they are known already."""
        known = set(map(id, self._owners.values()))
        named: dict[str, nn.Module | Optimizer] = {**outermost(modules), **optimizers}
        for name, owner in named.items():
            if id(owner) not in known and name not in self._owners:
                self._owners[name], own = owner, Counter(_attachments(name, owner))
                self._initial, self._expected = self._initial + own, self._expected + own
                self._at_epoch_start = (
                    None if self._at_epoch_start is None else self._at_epoch_start + own
                )
                layers = owner.named_modules(prefix=name) if isinstance(owner, nn.Module) else ()
                self._classes += [(path, weakref.ref(layer), type(layer)) for path, layer in layers]

    def begin_epoch(self) -> None:
        self._expected, self._at_epoch_start = self._initial, self._read()

    def end_epoch_setup(self) -> None:
        """Accept the changes since ``begin_epoch``, because a restart runs the same code again."""
        if (before := self._at_epoch_start) is not None:
            now = self._read()
            self._expected = self._initial - (before - now) + (now - before)

    def end_epoch(self) -> None:
        self._expected, self._at_epoch_start = self._initial, None

    def change(self) -> Obstacle | None:
        """Return the first difference from a restarted script, if any."""
        now = self._read()
        changes = [
            f"{verb} {attachment.owner}"
            if attachment.table != _STEP
            else f"replaced the step method of {attachment.owner}"
            for verb, attachments in (
                ("added a hook to", now - self._expected),
                ("removed a hook from", self._expected - now),
            )
            for attachment in attachments
            if not attachment.code.is_of_wrapper
        ]
        changes += [
            f"changed the class of '{path}'"
            for path, reference, kind in self._classes
            if (layer := reference()) is not None and type(layer) is not kind
        ]
        return NoSnapshot.CODE_CHANGED(change=changes[0]) if changes else None

    def _read(self) -> Counter[_Attachment]:
        found = Counter(_global_hooks())
        for name, owner in self._owners.items():
            found.update(_attachments(name, owner))
        return found


def _global_hooks() -> Iterator[_Attachment]:
    return _hooks_in("all layers or optimizers", torch_compat.GLOBAL_HOOKS)


def _attachments(name: str, owner: nn.Module | Optimizer) -> Iterator[_Attachment]:
    if isinstance(owner, Optimizer):
        attributes, suffix = vars(owner), torch_compat.HOOKS_SUFFIX
        tables = {key: table for key, table in attributes.items() if key.endswith(suffix)}
        yield from _hooks_in(f"'{name}'", tables)
        if _STEP in attributes:
            yield _Attachment(f"'{name}'", _STEP, _Code(attributes[_STEP]))
        return
    for path, layer in owner.named_modules(prefix=name):
        if any(map(vars(layer).get, torch_compat.MODULE_HOOKS)):
            own = {key: vars(layer).get(key) for key in torch_compat.MODULE_HOOKS}
            yield from _hooks_in(f"'{path}'", own)
        for key, parameter in torch_compat.parameter_table(layer).items():
            if parameter is not None and (
                torch_compat.backward_hooks(parameter) or torch_compat.accumulation_hooks(parameter)
            ):
                own = {table: getattr(parameter, table) for table in torch_compat.TENSOR_HOOKS}
                yield from _hooks_in(f"'{path}.{key}'", own)


def _hooks_in(owner: str, tables: Mapping[str, Any]) -> Iterator[_Attachment]:
    for name, table in tables.items():
        for hook in list(table.values()) if isinstance(table, dict) else ():
            yield _Attachment(owner, name, _Code(hook))
