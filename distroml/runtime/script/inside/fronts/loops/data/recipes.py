"""How a restart makes a marked iterator that the lost process made only during its steps, as a lazy property does."""

from __future__ import annotations

import inspect
from pkgutil import resolve_name
from types import GeneratorType
from typing import Any, NamedTuple

from distroml.runtime.script.inside.fronts.loops.data.passes import Pass
from distroml.runtime.script.inside.state.variables.carried import Variables
from distroml.runtime.training.state.values.variables.kinds import SCALARS
from distroml.runtime.training.state.values.variables.search import Path

_ITER = "builtins:iter"


class Recipe(NamedTuple):
    """A call that returns the iterator."""

    function: str
    """Its name, as ``module:Class.name``."""
    arguments: tuple[Any, ...]
    """Each is a scalar, or the path of a variable."""


def recipe_of(iterator: object, variables: Variables) -> Recipe | None:
    """Return the call that has made an iterator which has not started, or None if that is unknown."""
    if type(iterator) is Pass:
        function, values = _ITER, [iterator.tracker.loader()]
    elif type(iterator) is GeneratorType and (call := _call_of(iterator)):
        function, values = call
    else:
        return None
    paths = [None if type(value) in SCALARS else variables.path_of(value) for value in values]
    pairs = list(zip(paths, values, strict=True))
    if any(path is None and type(value) not in SCALARS for path, value in pairs):
        return None
    return Recipe(function, tuple(path or value for path, value in pairs))


def made(recipe: Recipe, variables: Variables) -> Any:
    """Call a recipe's function with this process's variables."""
    arguments = [_value_of(argument, variables) for argument in recipe.arguments]
    return inspect.unwrap(resolve_name(recipe.function))(*arguments)


def _value_of(argument: Path | object, variables: Variables) -> object:
    return variables.value_at(argument) if type(argument) is tuple else argument


def _call_of(generator: GeneratorType[Any, Any, Any]) -> tuple[str, list[Any]] | None:
    code, frame = generator.gi_code, generator.gi_frame
    has_more = (
        code.co_flags & (inspect.CO_VARARGS | inspect.CO_VARKEYWORDS) or code.co_kwonlyargcount
    )
    if frame is None or has_more or inspect.getgeneratorstate(generator) != inspect.GEN_CREATED:
        return None
    name = f"{frame.f_globals.get('__name__')}:{code.co_qualname}"
    try:
        if inspect.unwrap(resolve_name(name)).__code__ is not code:
            return None
    except Exception:  # such as a function within another
        return None
    return name, [frame.f_locals[argument] for argument in code.co_varnames[: code.co_argcount]]
