"""Chooses and prepares the interpreter of a job, from its ``python``, its ``environment`` and its command."""

from __future__ import annotations

import os
import platform
import sys
from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.workspace.environments.building import Builder
from distroml.runtime.workspace.environments.failures import TransientError, UnmetRequirement
from distroml.runtime.workspace.environments.interpreters import named_by, probe
from distroml.runtime.workspace.environments.kinds import (
    conda,
    layered,
    own_package,
    pythons,
    standalone,
)
from distroml.runtime.workspace.environments.layering import python_of
from distroml.runtime.workspace.environments.recipe import Kind, Recipe
from distroml.runtime.workspace.environments.support.providing import provide
from distroml.runtime.workspace.environments.support.requirements import on_node
from distroml.runtime.workspace.stack import Stack
from distroml.spec.scripts import command_of, variables_of

_OF_THE_NODES_PYTHON = ("PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV")


def stack_for(plan: WorkerPlan, code_dir: Path, check: Callable[[], None]) -> Stack:
    """Return the stack that provides a job's Python and packages, installing them if they are not cached.

    Args:
        code_dir: the directory with the file that ``environment`` names.
        check: called periodically while waiting; if it raises, the wait is aborted and the installer stopped.

    Raises:
        InvalidSpec: the Python version or the packages cannot be installed.
        Unavailable: the installation failed, but a retry may succeed.
    """
    spec, builder = plan.spec, Builder(plan, check)
    try:
        if spec.environment is not None:
            stack = _of_recipe(Recipe(code_dir, spec.environment), builder)
            say(f"environment: {spec.environment} is ready in {Path(stack.python).parents[1]}")
        elif spec.python is not None:
            stack = _of_python(spec.python, builder)
            say(f"environment: the job's Python is {stack.python}")
        else:
            stack = Stack()
    except (UnmetRequirement, OSError) as error:
        unmet = (
            error
            if isinstance(error, UnmetRequirement)
            else TransientError(f"was not installed: {error}")
        )
        field = "environment" if spec.environment else "python"
        raise unmet.named(getattr(spec, field), plan.node, field) from None
    return _for_command(stack, spec.script, builder) if spec.script else stack


def _of_recipe(recipe: Recipe, builder: Builder) -> Stack:
    python = builder.plan.spec.python
    if recipe.kind is Kind.CONDA:
        prefix = conda.obtain(recipe, python, builder)
        return _apart_from_the_node(
            python_of(prefix), conda.activation(prefix, recipe, os.environ), builder
        )
    if python is None:
        try:
            return _layered(recipe, builder)
        except layered.CannotLayer as reason:
            say(f"environment: {recipe.file} {reason}, so it gets none of the node's packages")
    base = pythons.named(python, builder) if python else pythons.for_recipe(recipe, builder)
    folder = standalone.obtain(recipe, base, builder)
    if recipe.own_package:
        folder = own_package.obtain(recipe, folder, builder, is_layered=False)
    variables = {"VIRTUAL_ENV": str(folder)}
    # 'uv run' in a command then uses this environment, and does not change what other jobs share.
    variables |= {
        "UV_PROJECT_ENVIRONMENT": str(folder),
        "UV_PYTHON": str(folder),
        "UV_NO_SYNC": "1",
    }
    return _apart_from_the_node(python_of(folder), variables, builder)


def _layered(recipe: Recipe, builder: Builder) -> Stack:
    folder, present = layered.obtain(recipe, builder), platform.python_version()
    if recipe.pinned_python and not f"{present}.".startswith(f"{recipe.pinned_python}."):
        say(
            f"environment: .python-version says {recipe.pinned_python}, but the node's Python {present} and its packages "
            f"are used, since {recipe.file} allows them. To insist on a version, give --python"
        )
    # If the job sets PYTHONPATH or the node has the package, the user has already chosen its source.
    wants_package = recipe.is_uv_project and "PYTHONPATH" not in builder.plan.spec.env
    if wants_package and recipe.own_package and on_node(recipe.own_package) is None:
        folder = own_package.obtain(recipe, folder, builder, is_layered=True)
    return Stack(python=str(python_of(folder)), key=str(folder))


def _of_python(python: str, builder: Builder) -> Stack:
    interpreter = pythons.named(python, builder)
    if interpreter.path == sys.executable:
        return Stack()
    plain = pythons.under_plain_name(interpreter, builder)
    folders = dict.fromkeys(
        [str(plain.parent), os.path.dirname(interpreter.path), *os.get_exec_path()]
    )
    return _apart_from_the_node(plain, {"PATH": os.pathsep.join(folders)}, builder)


def _apart_from_the_node(python: Path, variables: dict[str, str], builder: Builder) -> Stack:
    """Return the stack of an interpreter that has none of the node's packages, with DistroML made importable."""
    stack = Stack(python=str(python), variables=dict.fromkeys(_OF_THE_NODES_PYTHON) | variables)
    interpreter = probe(stack.python, _variables_in(stack, builder))
    python_path = provide(interpreter, builder)
    key = builder.folder_for(python, interpreter.packages, variables, python_path).name
    return replace(stack, python_path=python_path, key=key)


def _for_command(stack: Stack, script: str, builder: Builder) -> Stack:
    """Make DistroML importable in the interpreter that a command names, if it differs from the stack's."""
    variables, own = _variables_in(stack, builder), os.path.dirname(stack.python)
    named = named_by(command_of(script), os.pathsep.join([own, *os.get_exec_path(variables)]))
    if named is None or (os.path.dirname(named) == own and os.path.samefile(named, stack.python)):
        return stack
    try:
        interpreter = probe(named, variables)
    except UnmetRequirement:
        return stack  # if the command really runs it, the script's start reports the problem
    return replace(stack, python_path=provide(interpreter, builder) or stack.python_path)


def _variables_in(stack: Stack, builder: Builder) -> dict[str, str]:
    return stack.environment(os.environ, variables_of(builder.plan.spec.env))
