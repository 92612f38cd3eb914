"""Validation of script jobs: the command line, and which other fields apply to a script."""

from __future__ import annotations

import functools
import math
import re
import shlex
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct

from distroml.errors import InvalidSpec
from distroml.spec.datasets import is_built_in
from distroml.spec.fields import Scope, declarations

if TYPE_CHECKING:
    from distroml.spec.fields.job import JobSpec

RESIZES: Final = "DISTROML_RESIZES"
"""The variable by which ``distroml-run`` marks a job whose ranks restart from memory when their number changes."""
REHEARSE_AFTER: Final = "DISTROML_REHEARSE_AFTER"
REHEARSE_AFTER_S: Final = 60.0
"""How long a script trains before a rehearsal begins. A shorter run would end before the process is warm."""
_OPERATORS: Final = frozenset({"&&", "||", "|", ">", ">>", "<", "&", "2>&1", "2>"})
_SECOND_COMMAND: Final = re.compile(r"\n[^\s-]")
"""A pattern for a line that looks like a second command: not indented, and not an option."""
_CLUSTER_VARIABLE: Final = re.compile(
    r"((LOCAL_|GROUP_|ROLE_)?(RANK|WORLD_SIZE)|MASTER_(ADDR|PORT)|TF_CONFIG|JAX_COORDINATOR_ADDRESS"
    r"|DISTROML_IN_PLACE|TORCHELASTIC_(RUN_ID|RESTART_COUNT|MAX_RESTARTS|USE_AGENT_STORE|ERROR_FILE))\Z"
)
_VERSION_OR_PATH: Final = re.compile(r"3\.([89]|[1-9][0-9])(\.[0-9]{1,2})?|~?/[^\0]+")
_ALWAYS_WRITTEN: Final = frozenset({"workers", "min_workers", "spares", "gpus_per_worker", "nodes"})
"""The fields of ``resources`` that every version with ``nodes`` writes when it serializes a whole specification."""
MAY_SPREAD: Final = (
    "This job asks for one node, but its workers may be spread over several, because no node could hold all of them or "
    "the cluster's level is below 8. To insist on one node, submit it with --set resources.one_node=true."
)


def is_filled_in(resources: Mapping[str, Any]) -> bool:
    """Return whether ``resources`` has all the fields of a fully serialized specification.

    A program such as the API then wrote it, so its default values are not the user's choice.
    """
    return resources.keys() >= _ALWAYS_WRITTEN


def asks_for_one_node(document: Mapping[str, Any]) -> bool:
    """Return whether a valid document sets ``one_node: true`` or deliberately sets ``nodes: 1``."""
    resources = document.get("resources", {})
    if "one_node" in resources:
        return bool(resources["one_node"])
    return resources.get("nodes") == 1 and not is_filled_in(resources)


def is_set_by_cluster(variable: str) -> bool:
    """Return whether each rank is given this variable, so that a job cannot set it."""
    return _CLUSTER_VARIABLE.match(variable) is not None


def command_of(text: str, field: str = "script") -> list[str]:
    """Split a command line into arguments, as a shell would.

    Raises:
        InvalidSpec: the command has a NUL or an unclosed quote, uses a shell operator, or looks like several commands.
    """
    if "\0" in text:
        raise InvalidSpec(f"{field} has a NUL character, which no command can hold.", field=field)
    try:
        words = shlex.split(re.sub(r"(?<=\s)\\\r?\n", "", text))
    except ValueError as error:
        raise InvalidSpec(f"{field} cannot be read: {error}.", field=field) from None
    if _SECOND_COMMAND.search(re.sub(r"""'[^']*'|"[^"]*"|\\\r?\n""", "_", text.strip())):
        raise InvalidSpec(
            f"{field} is one command, and its lines look like several. Put them in a shell script and run 'bash run.sh', "
            "or end a continued line with a backslash.",
            field=field,
        )
    bare = _OPERATORS.intersection(text.split())  # in quotes it is meant as an argument
    if operator := next((word for word in words if word in bare), None):
        raise InvalidSpec(
            f"{field} is one command that no shell reads, so {operator!r} would be an argument of it. Have a shell read "
            f"it: bash -c {shlex.quote(text)}",
            field=field,
        )
    return words


def rehearsal_delay_s(variables: Mapping[str, str]) -> float:
    """Return how long a script with these environment variables trains before a rehearsal begins; infinity for never.

    Raises:
        InvalidSpec: ``REHEARSE_AFTER`` is invalid.
    """
    value = variables.get(REHEARSE_AFTER, "").strip()
    if value in ("", "never"):
        return math.inf if value else REHEARSE_AFTER_S
    if not value.isdecimal():
        raise InvalidSpec(
            f"{REHEARSE_AFTER} is {value!r}; set it to a whole number of seconds or to 'never', or leave it out.",
            field=f"env.{REHEARSE_AFTER}",
        )
    return float(value)


def check_script(spec: JobSpec) -> None:
    """Check the script fields and, for a script job, that no field is set that it would ignore.

    Raises:
        InvalidSpec: names the first field that is wrong.
    """
    default = type(spec)()
    _check_variables(spec)
    _check_environment(spec)
    if spec.script is None:
        for path in _only_for_scripts(type(spec)):
            if _at(spec, path) != _at(default, path):
                raise InvalidSpec(_needs_script(path), field=path)
        return
    if spec.resources.one_node and spec.resources.nodes != 1:
        raise InvalidSpec(
            f"resources.nodes is {spec.resources.nodes}, but resources.one_node is true; leave one of the two out.",
            field="resources.nodes",
        )
    if not command_of(spec.script):
        raise InvalidSpec(
            "script is empty; it is a command such as 'python train.py --lr 0.1'.", field="script"
        )
    command_of(spec.on_restart, "on_restart")
    rehearsal_delay_s(variables_of(spec.env))
    if spec.in_place:
        _check_in_place(spec)
    for path in _changed(spec, default, ""):
        if path == "dataset" and not is_built_in(spec.dataset):
            continue  # what ``distroml.dataset()`` gives the script
        if path not in _read_by_scripts(type(spec)):
            raise InvalidSpec(_why_unused(path), field=path)


def _check_environment(spec: JobSpec) -> None:
    if spec.environment is not None and spec.code is None:
        raise InvalidSpec(
            "environment names a file in the job's code, and this job has no code. Name the directory to send, as with 'code: .'.",
            field="environment",
        )
    if spec.python is not None and not _VERSION_OR_PATH.fullmatch(spec.python):
        raise InvalidSpec(
            f"python is {spec.python!r}; give a version from 3.8 on, such as '3.12', or the absolute path of an interpreter "
            "on the nodes, such as /opt/env/bin/python.",
            field="python",
        )


def _check_in_place(spec: JobSpec) -> None:
    workers = spec.resources.workers
    if spec.resources.fewest < workers and RESIZES not in spec.env:
        raise InvalidSpec(
            f"in_place keeps the number of ranks, which frameworks read only once, so resources.min_workers cannot be below "
            f"resources.workers ({workers}). Leave one of in_place and min_workers out.",
            field="resources.min_workers",
        )
    if spec.compression.enabled or spec.distributed.kind == "zero":
        field = "compression" if spec.compression.enabled else "distributed.strategy"
        raise InvalidSpec(
            f"{field} is for scripts that use distroml.elastic, which need no in_place. Leave one of the two out.",
            field=field,
        )
    if workers == 1:
        raise InvalidSpec(
            "in_place needs resources.workers of 2 or more: a new rank gets its state from one that has survived. "
            "Give --workers, or leave in_place out.",
            field="in_place",
        )


@functools.cache
def _only_for_scripts(kind: type[JobSpec]) -> tuple[str, ...]:
    """Return the dotted paths of the fields that only scripts may set, top-level fields first."""
    paths = (field.path for field in declarations(kind) if field.scope is Scope.SCRIPTS)
    return tuple(sorted(paths, key=lambda path: (path.count("."), path)))


@functools.cache
def _read_by_scripts(kind: type[JobSpec]) -> frozenset[str]:
    return frozenset(
        field.path for field in declarations(kind) if field.scope is not Scope.ADAPTERS
    )


def _at(value: object, path: str) -> object:
    """Return the attribute at a dotted path, or None if a section on the path is None."""
    for name in path.split("."):
        value = getattr(value, name, None)
    return value


def _check_variables(spec: JobSpec) -> None:
    for name, value in variables_of(spec.env).items():
        field = f"env.{name}"
        if name in spec.secrets:
            raise InvalidSpec(f"{name} is in both env and secrets; keep one of them.", field=field)
        if "\0" in value:
            raise InvalidSpec(
                f"{field} has a NUL character, which no variable can hold.", field=field
            )
        if spec.script is not None and is_set_by_cluster(name):
            raise InvalidSpec(
                f"{field} is set for each rank by the cluster; leave it out.", field=field
            )


def _needs_script(path: str) -> str:
    if path == "resources.nodes":
        return "resources.nodes above 1 is for jobs that have a script; others are spread over all nodes."
    return f"{path} is for jobs that have a script."


def _why_unused(path: str) -> str:
    if path == "entrypoint":
        return "A job has either an entrypoint or a script."
    return f"{path} has no effect on a script, which decides that itself; leave it out."


def _changed(value: Struct, default: Struct, parent: str) -> Iterator[str]:
    """Yield the dotted paths of the fields that differ from their defaults."""
    for name in value.__struct_fields__:
        actual, usual = getattr(value, name), getattr(default, name)
        path = f"{parent}{name}"
        if isinstance(actual, Struct) and isinstance(usual, Struct):
            yield from _changed(actual, usual, f"{path}.")
        elif actual != usual:
            yield path


def variables_of(given: dict[str, Any]) -> dict[str, str]:
    """Convert the values of environment variables to strings, since a specification file may have numbers."""
    return {name: str(value) for name, value in given.items()}
