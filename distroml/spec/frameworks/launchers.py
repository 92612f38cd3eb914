"""Translation of launcher commands, such as ``torchrun --nproc-per-node 4 train.py``, into the fields of a job.

The cluster starts the ranks itself, so no launcher is run. Each option becomes a field or an environment variable, is
dropped with an explanation, or is rejected.
"""

from __future__ import annotations

import contextlib
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import dropwhile, takewhile
from types import MappingProxyType
from typing import Any, Final

from distroml.common.text.suggestions import meant
from distroml.errors import InvalidSpec
from distroml.spec.frameworks import torchrun
from distroml.spec.frameworks.launcher_tables import HOSTFILE, Effect, Launcher, launcher_of
from distroml.spec.frameworks.options import Given, split_options
from distroml.spec.frameworks.training_tools import tool_of
from distroml.spec.frameworks.wrappers import ASSIGNMENT, Wrapped, unwrapped
from distroml.spec.scripts import command_of, is_filled_in, is_set_by_cluster, variables_of

LOCAL_RANK: Final = "${local_rank}"
"""The placeholder in a script's arguments that each worker replaces with its local rank, as torchrun does."""

_COUNT: Final = re.compile(r"[0-9]{1,9}\Z")
_REFERENCE: Final = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?-([^${}]*))?\})")
_PLACE: Final = re.compile(r"\$\{?(\w*(?:RANK|WORLD_SIZE))\b")
_LAYOUT: Final = frozenset({"PET_NNODES", "PET_NPROC_PER_NODE"})
_NO_VARIABLES: Final[Mapping[str, str]] = MappingProxyType({})
_ALL_DEVICES: Final = frozenset({"auto", "cpu", "gpu", "xpu", "-1"})


def without_launcher(
    document: Mapping[str, Any],
    environ: Mapping[str, str] = _NO_VARIABLES,
    *,
    validate: Callable[[dict[str, Any]], object] = lambda document: None,
) -> tuple[dict[str, Any], list[str]]:
    """Translate the launcher in a document's ``script`` into job fields.

    Returns the new document and messages for the user. ``NAME=value`` before the command becomes an environment
    variable, as in a shell. A launcher behind wrappers is never rejected: if it cannot be translated, the workers run
    the command unchanged.

    Args:
        document: a valid specification. The result must be validated again, because it includes the launcher's numbers.
        environ: the submitter's environment variables. The job's own variables take precedence.
        validate: a callback that raises InvalidSpec if a translation is not a valid job. A wrapped launcher is then
            left unchanged.

    Raises:
        InvalidSpec: an option is unknown, is unsupported, or contradicts a field.
    """
    changed = dict(document)
    words = command_of(document.get("script") or "")
    if assigned := list(takewhile(ASSIGNMENT.match, words)):
        words = words[len(assigned) :]
        changed["script"] = shlex.join(words)
    variables = dict(word.split("=", 1) for word in assigned)
    if launcher_of(words):
        return _with_defaults(changed, Wrapped(words, variables), environ)
    wrapped = unwrapped(words)
    with_variables = replace(wrapped, variables=variables | wrapped.variables)
    of_tool, notes = _without_tool(changed, with_variables, environ, validate)
    if of_tool is not None:
        return of_tool, notes
    for name, value in variables.items():
        _set(changed, f"env.{name}", value)
    if (found := launcher_of(wrapped.command)) is None:
        return changed, notes
    name = found[0].name
    if changed.get("resources", {}).get("workers") == 1:
        return changed, [
            f"The job's one worker runs {name}, which starts the ranks. Without --workers 1, each rank is a worker."
        ]
    try:
        translated, notes = _with_defaults(changed, wrapped, environ)
        validate(translated)
        if wrapped.shell:
            # With workers given, the launcher's own options may be meant for each of them too.
            has_workers = "workers" in changed.get("resources", {})
            _check_same_for_all((changed if has_workers else translated)["script"])
    except InvalidSpec as error:
        return changed, [_note_on_untranslated(name, error)]
    return translated, notes + _notes_on_wrappers(translated, wrapped, name)


def launcher_name(words: Sequence[str]) -> str:
    """Return the name of the launcher behind a command's variables and wrappers, or an empty string."""
    found = launcher_of(unwrapped(list(dropwhile(ASSIGNMENT.match, words))).command)
    return found[0].name if found else ""


def is_wrapped(words: Sequence[str]) -> bool:
    """Return whether a command has a launcher behind another program."""
    return bool(launcher_name(words)) and not launcher_of(list(dropwhile(ASSIGNMENT.match, words)))


def _without_tool(
    document: Mapping[str, Any],
    wrapped: Wrapped,
    environ: Mapping[str, str],
    validate: Callable[[dict[str, Any]], object],
) -> tuple[dict[str, Any] | None, list[str]]:
    """Translate the command of a training tool such as TRL into job fields.

    Returns the new document, or None if the command stays unchanged, and messages for the user.
    """
    tool = tool_of(wrapped, variables_of(document.get("env", {})) | wrapped.variables)
    if tool is None:
        return None, []
    if not document.get("in_place"):
        if document.get("resources", {}).get("workers", 1) == 1:
            return None, []
        if tool.can_be_rank:
            return None, [
                f"Each worker runs {tool.name}, which calls torchrun if it sees several GPUs. With --in-place, the cluster "
                "starts the ranks instead."
            ]
    line = tool.line
    try:
        if launcher_of(line.command):
            translated, notes = _with_defaults(document, line, environ)
        else:
            python, option, module, *arguments = line.command
            script = shlex.join(line.around([python, option, module], arguments))
            translated = {**document, "script": script}
            notes = _set_variables(translated, line.variables)
        validate(translated)
    except InvalidSpec as error:
        return None, [_note_on_untranslated(tool.name, error)]
    return translated, notes + _notes_on_wrappers(translated, line, tool.name)


def _note_on_untranslated(name: str, error: InvalidSpec) -> str:
    why = error.detail.removeprefix("script: ")
    return f"Each worker runs {name} as it is written, because: {why}"


def _check_same_for_all(script: str) -> None:
    """Raise InvalidSpec if a shell command reads a rank or world size variable, which translation would change."""
    for name in filter(is_set_by_cluster, _PLACE.findall(script)):
        raise _wrong(f"its shell reads {name}, which the cluster sets for each worker.")


def _notes_on_wrappers(document: Mapping[str, Any], wrapped: Wrapped, launcher: str) -> list[str]:
    notes = [
        f"The cluster starts the ranks in place of {launcher}, each as: {document['script']}. With --workers 1, one worker "
        "runs the whole command instead."
    ]
    if wrapped.srun:
        notes.append(
            f"Dropped {shlex.join(wrapped.srun)}: the cluster places the ranks. Ask for GPUs with --gpus-per-worker 1."
        )
    if wrapped.prefix and document.get("standby", True):
        notes.append(f"Behind {wrapped.prefix[0]} no process stands by, so restarts take longer.")
    return notes


def _with_defaults(
    document: Mapping[str, Any], wrapped: Wrapped, environ: Mapping[str, str]
) -> tuple[dict[str, Any], list[str]]:
    """Translate a launcher command, using its ``PET_*`` variables as defaults.

    Variables that would make the translation fail are ignored, with a message for the user.
    """
    own = variables_of(document.get("env", {})) | wrapped.variables
    known = {**environ, **own}
    # A shell would run on a node, which does not have the submitter's variables.
    values = own if wrapped.shell else known
    defaults = {name: value for name, value in known.items() if name.startswith("PET_")}
    try:
        return _translated(document, wrapped, defaults, values)
    except InvalidSpec as error:
        problem = error
    for dropped in (defaults.keys() - _LAYOUT, defaults.keys() & _LAYOUT, defaults.keys()):
        with contextlib.suppress(InvalidSpec):
            remaining = {name: value for name, value in defaults.items() if name not in dropped}
            changed, notes = _translated(document, wrapped, remaining, values)
            why = problem.detail.removeprefix("script: ")
            return changed, [*notes, f"Ignored {', '.join(sorted(dropped))}: {why}"]
    raise problem


def _translated(
    document: Mapping[str, Any],
    wrapped: Wrapped,
    defaults: Mapping[str, str],
    values: Mapping[str, str],
) -> tuple[dict[str, Any], list[str]]:
    """Translate a launcher command into job fields; return the document and messages for the user.

    ``defaults`` are the ``PET_*`` variables. ``values`` are used to expand ``$NAME`` in the launcher's options.
    """
    found = launcher_of(wrapped.command)
    assert found is not None
    launcher, interpreter, arguments = found
    given, (script, *script_arguments) = _parse(launcher, arguments, defaults)
    if unknown := next(filter(wrapped.expands, (*interpreter, script)), None):
        raise _wrong(f"only the shell knows what {unknown} is.")
    changed, notes = dict(document), _needless(launcher, given)
    notes += _notes_on_defaults(launcher, given, defaults)
    notes += _set_variables(changed, wrapped.variables)
    notes += _set_variables(changed, _values(launcher, given, Effect.VARIABLE, values))
    settings = _values(launcher, given, Effect.SETTING, values)
    notes += _set_workers(changed, launcher, settings)
    notes += _set_one_node(changed, launcher, settings, has_hosts=not HOSTFILE.isdisjoint(given))
    _set_recovery(changed, settings)
    start = _start(launcher, settings, interpreter, script)
    changed["script"] = shlex.join(wrapped.around(start, script_arguments))
    return changed, notes


def _parse(
    launcher: Launcher, arguments: list[str], defaults: Mapping[str, str]
) -> tuple[dict[str, Given], list[str]]:
    """Return the launcher's options by their full names, and the script with its own arguments."""
    try:
        if launcher.beyond_torchrun is None:
            takes_value = {name: option.takes_value for name, option in launcher.options.items()}
            options, rest = split_options(arguments, takes_value, launcher.name)
        else:
            found, rest = torchrun.read(
                arguments, defaults, extra=launcher.beyond_torchrun, program=launcher.name
            )
            options = [
                (f"--{option.name}", argument)
                for option, argument in found.items()
                if option.convert or option.value_of(argument)
            ]
    except InvalidSpec as error:
        raise _wrong(error.detail) from None
    for name, argument in options:
        if (option := launcher.options[name]).effect is Effect.REFUSED:
            raise _wrong(
                f"{argument.source} of {launcher.name} is not supported here. Leave it out and {option.text}."
            )
    if not rest:
        raise _wrong(
            f"{launcher.name} is given no script; name it after the options, such as train.py."
        )
    return dict(options), rest


def _values(
    launcher: Launcher, given: Mapping[str, Given], effect: Effect, values: Mapping[str, str]
) -> dict[str, str]:
    return {
        option.text: _expanded(argument, values) if option.takes_value else "true"
        for name, argument in given.items()
        if (option := launcher.options[name]).effect is effect
    }


def _expanded(given: Given, values: Mapping[str, str]) -> str:
    """Replace ``$NAME``, ``${NAME}`` and ``${NAME:-default}`` in the value of an option."""

    def value_of(found: re.Match[str]) -> str:
        name = found[1] or found[2]
        if (value := values.get(name) or found[3]) is None:
            raise _wrong(f"{given.source} needs the variable {name}; set it with --env {name}=...")
        return value

    return _REFERENCE.sub(value_of, given.text)


def _needless(launcher: Launcher, given: Mapping[str, Given]) -> list[str]:
    """Return notes that explain which of the launcher's options were dropped, and why."""
    by_reason: dict[str, list[str]] = {}
    for name, argument in given.items():
        if (option := launcher.options[name]).effect is Effect.NEEDLESS:
            shown = name if argument.source.startswith("--") else argument.source
            by_reason.setdefault(option.text, []).append(shown)
    return [
        f"Dropped {', '.join(names)} of {launcher.name}: {reason}."
        for reason, names in by_reason.items()
    ]


def _notes_on_defaults(
    launcher: Launcher, given: Mapping[str, Given], defaults: Mapping[str, str]
) -> list[str]:
    """Return notes on the ``PET_*`` variables that were applied, and on those that are probably misspelled."""
    if launcher.beyond_torchrun is None:
        return []
    followed = [
        f"{argument.source}={argument.text}"
        for name, argument in given.items()
        if argument.source in defaults and launcher.options[name].effect is Effect.SETTING
    ]
    notes = [f"Followed {', '.join(followed)}, as {launcher.name} would."] if followed else []
    known = [option.variable for option in (*torchrun.OPTIONS, *launcher.beyond_torchrun)]
    return notes + [
        f"{launcher.name} does not read {name}{perhaps}."
        for name in defaults
        if name not in known and (perhaps := meant(name, known))
    ]


def _set_variables(document: dict[str, Any], variables: Mapping[str, str]) -> list[str]:
    """Add ``variables`` to the job's ``env``, and return messages about those that were dropped.

    Variables that the cluster sets for each rank are dropped.
    """
    dropped = list(filter(is_set_by_cluster, variables))
    for name, value in variables.items():
        if name in document.get("secrets", ()):
            raise _wrong(f"the command sets {name}, which is also a secret; keep one of them.")
        if name not in dropped:
            _set(document, f"env.{name}", value)
    return (
        [f"Dropped {', '.join(dropped)}: the cluster sets that for each rank."] if dropped else []
    )


def _set_recovery(document: dict[str, Any], settings: Mapping[str, str]) -> None:
    if "max_restarts" in settings:
        _set(document, "max_restarts", _count(settings["max_restarts"], "restarts"))
    if "in_place" in settings:
        _set(document, "in_place", value=True)
    if "no_standby" in settings:
        _set(document, "standby", value=False)
    if "on_restart" in settings:
        _set(document, "on_restart", settings["on_restart"])


def _set_workers(
    document: dict[str, Any], launcher: Launcher, settings: Mapping[str, str]
) -> list[str]:
    """Set the job's numbers of workers and nodes from the launcher's options; return messages for the user."""
    bounds = [_count(text, "nodes") for text in settings.get("nodes", "1").split(":", 1)]
    fewest_nodes, nodes = bounds[0], bounds[-1]
    if nodes != 1:
        _set(document, "resources.nodes", nodes)
    per_node = settings.get("per_node", "auto" if launcher.takes_all_devices else None)
    if "total" in settings:
        _set(document, "resources.workers", _count(settings["total"], "processes"))
    elif per_node not in _ALL_DEVICES and (per_node is not None or nodes != 1):
        ranks = 1 if per_node is None else _count(per_node, "processes")
        _set(document, "resources.workers", ranks * nodes)
    workers = document.get("resources", {}).get("workers")
    if fewest_nodes != nodes and workers and nodes:
        _set(document, "resources.min_workers", max(1, workers * fewest_nodes // nodes))
    if "total" in settings or per_node not in _ALL_DEVICES:
        return []
    if workers is None:
        raise _wrong(
            f"{launcher.name} would start as many ranks as this machine has devices. Set the job's number of ranks with "
            "--workers or resources.workers."
        )
    return [f"There are {workers} ranks, whatever {launcher.name} would find on this machine."]


def _set_one_node(
    document: dict[str, Any], launcher: Launcher, settings: Mapping[str, str], *, has_hosts: bool
) -> list[str]:
    """Request one node if the command is meant for one machine, and return messages for the user.

    Its ranks may identify themselves by LOCAL_RANK or share a disk. The job's own fields take precedence over the
    launcher.
    """
    resources = dict(document.get("resources", {}))
    nodes, filled_in = resources.get("nodes", 1), is_filled_in(resources)
    is_explicit = "standalone" in settings or (
        "nodes" in settings and _count(settings["nodes"].rpartition(":")[2], "nodes") == 1
    )
    if nodes != 1 or (resources.get("one_node") is False and not filled_in):
        field, value = ("nodes", nodes) if nodes != 1 else ("one_node", "false")
        note = (
            f"The options of {launcher.name} mean one node, but the ranks may run on several, since resources.{field} is "
            f"{value}. Leave that out to keep them together."
        )
        return [note] if is_explicit else []
    if is_explicit or not has_hosts:
        # Nodes of all versions take ``nodes: 1``, whereas earlier ones refuse ``one_node``.
        document["resources"] = resources | ({"one_node": True} if filled_in else {"nodes": 1})
    return []


def _start(
    launcher: Launcher, settings: Mapping[str, str], interpreter: list[str], script: str
) -> list[str]:
    """Return a rank's command up to the script's own arguments."""
    words = [script]
    if launcher.local_rank_option and "no_local_rank" not in settings:
        words.append(f"{launcher.local_rank_option}={LOCAL_RANK}")
    if "no_python" not in settings:
        return [*interpreter, *(["-m"] if "module" in settings else []), *words]
    if "module" in settings:
        raise _wrong(f"{launcher.name} takes either --module or --no-python.")
    return words


def _set(document: dict[str, Any], path: str, value: int | str) -> None:
    parent, _, name = path.rpartition(".")
    place = document
    if parent:
        place = document[parent] = dict(document.get(parent, {}))
    if str(place.setdefault(name, value)) != str(value):
        raise InvalidSpec(
            f"{path} is {place[name]}, but the command makes it {value}; leave one of the two out.",
            field=path,
        )


def _count(text: str, what: str) -> int:
    if not _COUNT.match(text):
        raise _wrong(f"the number of {what} must be an integer, not {text!r}.")
    return int(text)


def _wrong(text: str) -> InvalidSpec:
    return InvalidSpec(f"script: {text}", field="script")
