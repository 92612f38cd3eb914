"""Finds the models, optimizers and loaders that can be reached from a script's variables."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from distroml.runtime.script.inside.state.inventory.pass_counters import counter_of
from distroml.runtime.training.state.values.variables import members, policy
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.state.values.variables.search import (
    Limits,
    Variable,
    spelled,
    variables,
)

_WANTED = nn.Module, Optimizer, DataLoader
_MAX_VARIABLES = 20_000
_Filter = Callable[[object, str], bool]


def _never(owner: object, name: str) -> bool:
    return False


def find(
    passed: Mapping[str, Any], scopes: Mapping[str, object], is_dead: _Filter = _never
) -> dict[str, Any]:
    """Return the objects by a name that is the same in every process.

    Args:
        passed: the objects that the script has named. They come first.
        scopes: the globals and locals of its running functions.
        is_dead: tells the globals that it will not read again. They come last, because loading a save of its own may leave
            some behind, which would change the names and the order.
    """
    found: dict[str, Any] = {}
    known: set[int] = set()
    for name, value in (*_candidates(passed, scopes, is_dead), *_candidates({}, scopes, _never)):
        if (
            id(value) not in known
            and (issubclass(type(value), _WANTED) or counter_of(value))
            and not _is_template(value)
        ):
            known.add(id(value))
            while name in found:  # two functions may use one name for different objects
                name += "'"
            found[name] = value
    return found


def _candidates(
    passed: Mapping[str, Any], scopes: Mapping[str, object], ignores: _Filter
) -> Iterator[tuple[str, Any]]:
    yield from passed.items()
    for scope in scopes.values():
        named = ((str(name), value) for name, value in members.members_of(scope).items())
        yield from (pair for pair in named if not ignores(scope, pair[0]))
    with suppress(Exception):  # the scan of the variables reports what cannot be read
        limits = Limits(_MAX_VARIABLES, _MAX_VARIABLES, enters=_may_hold_some, ignores=ignores)
        for variable in variables({**scopes, "#passed": dict(passed)}, limits):
            if not issubclass(type(variable.value), nn.Module) or _has_tensors(variable.value):
                yield spelled(variable.path[1:]), variable.value


def _may_hold_some(variable: Variable) -> bool:
    """Return whether to look into a value. A library's objects are left alone, except for plain ones and wrappers of loaders."""
    kind = type(variable.value)
    if issubclass(kind, (*_WANTED, Dataset)):
        return False
    info = info_of(kind)
    return info.kind != "library" or "__iter__" in info.defines or policy.is_plain(variable.value)


def _has_tensors(module: nn.Module) -> bool:
    return next(module.parameters(), None) is not None or next(module.buffers(), None) is not None


def _is_template(value: object) -> bool:
    """Return whether a model is wholly on the meta device, and so has no values."""
    devices = (
        {part.device.type for part in value.parameters()} if isinstance(value, nn.Module) else ()
    )
    return devices == {"meta"}
