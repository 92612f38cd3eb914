"""Pure functions that validate a drill's options and derive the command that it runs.

A command of ``distroml-run`` keeps its options and their defaults. Any other becomes one, with two ranks and ``--in-place``
unless it says otherwise.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Any, Final

from msgspec import Struct

from distroml.errors import InvalidRequest, InvalidSpec
from distroml.local_cluster.drill.verdicts import FEWEST_STEPS
from distroml.spec.frameworks import torchrun
from distroml.spec.frameworks.launcher_tables import launcher_of
from distroml.spec.frameworks.launchers import without_launcher
from distroml.spec.frameworks.python_command import python_command
from distroml.spec.frameworks.wrappers import ASSIGNMENT
from distroml.spec.scripts import command_of, variables_of

DEFAULT_STEPS, DEFAULT_WORKERS = 10, 2
MAX_SEED: Final = 2**31
Options = dict[str, str | None]
"""Options of ``distroml-run`` by their names without dashes. A flag has no value."""
_LEFT_OUT: Final = {
    "its ranks are all on this host": (
        "nnodes rdzv-backend rdzv-endpoint rdzv-id rdzv-conf node-rank master-addr master-port local-addr spares "
        "key-file insecure"
    ),
    "it must not disturb your own run": "dashboard-port requeue state-from",
}
_OF_JOB: Final = (
    "nproc-per-node",
    "in-place",
    "no-standby",
    "on-restart",
    "module",
    "no-python",
    "run-path",
)
"""The options that follow from the job, to which the drill's own options apply too."""


class Request(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of a drill, as sent by the command line. ``cli.commands.drill`` documents them."""

    document: dict[str, Any]
    time_limit_s: float
    request_timeout_s: float
    variables: dict[str, str] = {}
    """The settings of DistroML in the user's shell."""
    steps: int | None = None
    kill_step: int | None = None
    kill_rank: int = 0
    lose_node: bool = False
    in_place: bool | None = None
    standby: bool | None = None
    gpus: bool | None = None
    seed: int | None = None
    apply: bool = False
    mark: bool = False
    logs: str | None = None
    json: bool = False

    @property
    def fewest_steps(self) -> int:
        """The steps that the user has asked for. Without ``steps``, the drill may make more."""
        usual = max(DEFAULT_STEPS, (self.kill_step or 0) + 1)
        return usual if self.steps is None else self.steps


class Plan(Struct, frozen=True, kw_only=True):
    """What a drill runs, and where."""

    document: dict[str, Any]
    """The job: a rank's command, the variables, and the number of ranks."""
    options: Options
    """The options of ``distroml-run`` that the job does not have."""
    command: str
    """The command with which the user gets the same run."""
    slots: int
    """The number of slots of each node."""
    gpus: list[Sequence[str]] | None
    """The GPU UUIDs of each node, or None to leave them to ``distroml-run``. The entries are empty on CPUs."""
    notes: list[str]


def plan(request: Request, gpus: Sequence[str], environ: Mapping[str, str]) -> Plan:
    """Plan a drill for a host with the given GPU UUIDs and the user's variables.

    Raises:
        InvalidRequest: an option is out of range or contradicts the command, or ``--gpus`` finds too few GPUs.
        InvalidSpec: the command's launcher has a wrong option, or cannot be translated.
    """
    typed = request.document | {"env": request.variables | request.document.get("env", {})}
    if own := _own_line(request, typed, len(gpus), environ):
        document, options, notes = own
    else:
        document, notes = _without_launcher(typed | {"in_place": request.in_place is not False})
        options = {}
    workers = document.get("resources", {}).get("workers", DEFAULT_WORKERS)
    _check(request, workers)
    # Two nodes share the ranks. The third replaces the lost one, and keeps the majority.
    nodes, slots = (3, (workers + 1) // 2) if request.lose_node else (1, workers)
    is_as_typed = own is not None and not request.lose_node
    uses_gpus = request.gpus is not False and len(gpus) >= nodes * slots
    lack = f"{nodes * slots} GPUs, and this host has {len(gpus)}"
    if request.gpus and not uses_gpus:
        raise InvalidRequest(f"--gpus: this drill needs {lack}. Lower --workers, or use CPUs.")
    if gpus and request.gpus is None and not uses_gpus and not is_as_typed:
        notes.append(f"The drill runs on CPUs: it would need {lack}.")
    shares = [gpus[at * slots : (at + 1) * slots] if uses_gpus else () for at in range(nodes)]
    keeps_gpus = is_as_typed and request.gpus is None
    if not (own or request.lose_node):  # distroml-run makes one of two
        document["script"] = document["script"].replace("$$", "$$$$")
    if not (is_as_typed or request.lose_node or uses_gpus or "ACCELERATE_USE_CPU" in environ):
        # Or Accelerate has each rank train alone. A cluster sets it by itself.
        document["env"] = ({"ACCELERATE_USE_CPU": "true"} if workers > 1 else {}) | document["env"]
    document |= {
        "resources": {"workers": workers, "gpus_per_worker": int(uses_gpus)},
        "in_place": document["in_place"] and workers > 1,
        "standby": document.get("standby", True) and request.standby is not False,
    }
    return Plan(
        document=document,
        options=options,
        command=_shown(request, document, options),
        slots=slots,
        gpus=None if keeps_gpus else shares,
        notes=notes,
    )


def arguments_of(
    document: Mapping[str, Any], options: Options, python: str = "python"
) -> list[str]:
    """Return the arguments with which ``distroml-run`` runs a job. ``python`` is its interpreter."""
    words = command_of(document["script"])
    parts = python_command(["python", *words] if words[0].endswith(".py") else words)
    is_plain = (
        parts
        and parts.interpreter[0] in ("python", "python3")
        and {*parts.interpreter[1:]} <= {"-u"}
    )
    if parts and is_plain and parts.mode != "c":
        program = [*(["-m"] if parts.mode else []), *parts.words]
    else:
        program = [
            "--no-python",
            python if words[0] in ("python", "python3") else words[0],
            *words[1:],
        ]
    workers = str(document["resources"]["workers"])
    return [*_words({"nproc-per-node": workers} | _recovery_options(document) | options), *program]


def _recovery_options(document: Mapping[str, Any]) -> Options:
    options: Options = {"in-place": None} if document["in_place"] else {}
    if not document["standby"]:
        options["no-standby"] = None
    if "max_restarts" in document:
        options["max-restarts"] = str(document["max_restarts"])
    return options | ({"on-restart": document["on_restart"]} if document.get("on_restart") else {})


def _words(options: Options) -> list[str]:
    words = []
    for name, value in options.items():
        if value is not None and value.startswith("-"):
            words.append(f"--{name}={value}")
        else:
            words += [f"--{name}", *([] if value is None else [value])]
    return words


def _shown(request: Request, document: Mapping[str, Any], options: Options) -> str:
    """Return the command that a drill proves. It has no value of ``--env`` that may be a secret."""
    private = {name for name in request.document.get("env", {}) if not name.startswith("DISTROML_")}
    variables = [
        f'{name}="${name}"' if name in private else f"{name}={shlex.quote(value)}"
        for name, value in variables_of(document["env"]).items()
    ]
    if not request.lose_node:
        return " ".join(
            [*variables, shlex.join(["distroml-run", *arguments_of(document, options)])]
        )
    resources = document["resources"]
    job: Options = {"workers": str(resources["workers"])}
    job |= {"gpus-per-worker": "1"} if resources["gpus_per_worker"] else {}
    submit = shlex.join(["distroml", "submit", *_words(job | _recovery_options(document))])
    return " ".join(
        [submit, *(f"--env {variable}" for variable in variables), "--", document["script"]]
    )


def _own_line(
    request: Request, typed: dict[str, Any], gpus: int, environ: Mapping[str, str]
) -> tuple[dict[str, Any], Options, list[str]] | None:
    """Split a command of ``distroml-run`` or torchrun into a job, other options and notes. Return None for any other."""
    words = command_of(typed["script"])
    assigned = list(takewhile(ASSIGNMENT.match, words))
    found = launcher_of(words[len(assigned) :])
    if found is None or found[0].name not in ("distroml-run", "torchrun"):
        return None
    launcher, interpreter, arguments = found
    variables = dict(word.split("=", 1) for word in assigned) | variables_of(typed["env"])
    known, extra = {**environ, **variables}, torchrun.OWN_OPTIONS
    line = torchrun.parse(arguments, known, extra=extra, program=launcher.name)
    if line.help:
        raise InvalidRequest(f"There is nothing to drill in '{launcher.name} --help'.")
    given, _ = torchrun.read(arguments, known, extra=extra, program=launcher.name)
    options: Options = {
        option.name: value.text if option.convert else None
        for option, value in given.items()
        if (option.convert or option.value_of(value)) and option.name not in _OF_JOB
    }
    notes = []
    for reason, names in _LEFT_OUT.items():
        if dropped := [name for name in names.split() if name in options]:
            notes.append(f"The drill leaves out --{', --'.join(dropped)}, since {reason}.")
            options = {name: value for name, value in options.items() if name not in dropped}
    for dest, own in ("in_place", request.in_place), ("on_restart", typed.get("on_restart")):
        if own is not None and line.extra.get(dest, own) != own:
            raise InvalidRequest(
                f"{line.given[dest]} of the command contradicts the drill's own option; leave one out."
            )
    unused = [name for name in options if name not in ("max-restarts", "hooks-off", "standalone")]
    if request.lose_node and unused:
        notes.append(f"--lose-node submits to a cluster, and leaves out --{', --'.join(unused)}.")
    elif "state-dir" in options:
        notes.append(
            f"The drill has a state directory of its own, and leaves {options['state-dir']} alone."
        )
    is_ours = launcher.name == "distroml-run"
    adds_in_place = not is_ours if request.in_place is None else request.in_place
    needs_two = bool(request.kill_rank or request.lose_node or adds_in_place or not is_ours)
    rank = line.command(interpreter[0])
    if not (line.no_python or line.run_path):
        rank[1:2] = interpreter[1:]  # distroml-run adds -u again
    document: dict[str, Any] = typed | {
        "script": shlex.join(rank),
        "env": {name: value for name, value in variables.items() if not name.startswith("PET_")},
        "resources": {"workers": _ranks(request, line, gpus, DEFAULT_WORKERS if needs_two else 1)},
        "in_place": bool(line.extra.get("in_place") or adds_in_place),
        "standby": not line.extra.get("no_standby"),
    }
    if line.extra.get("in_place") and not request.lose_node:
        options = {"in-place": None, **options}  # also for one rank, of which a job knows nothing
    if "on_restart" in line.extra:
        document["on_restart"] = line.extra["on_restart"]
    if options.pop("max-restarts", None) is not None:
        document["max_restarts"] = line.max_restarts
    if request.lose_node and "hooks-off" in options:
        document["env"]["DISTROML_HOOKS_OFF"] = options["hooks-off"]
    return document, options, notes


def _ranks(request: Request, line: torchrun.Line, gpus: int, default: int) -> int:
    """Return the number of ranks on all hosts of a command, or ``default`` if nothing names one."""
    wanted: int | None = request.document.get("resources", {}).get("workers")
    per_host, hosts = line.nproc_per_node, line.nnodes[1]
    if isinstance(per_host, str):
        return wanted or (gpus * hosts if gpus and per_host != "cpu" else DEFAULT_WORKERS)
    if "nproc_per_node" not in line.given and hosts == 1:
        return wanted or default
    if wanted not in (None, per_host * hosts):
        raise InvalidRequest(
            f"--workers is {wanted}, but the command starts {per_host * hosts} ranks; leave one of the two out."
        )
    return per_host * hosts


def _without_launcher(document: dict[str, Any]) -> tuple[dict[str, Any], list[str]]:
    try:
        return without_launcher(document)
    except InvalidSpec:  # the launcher may leave the number of ranks open
        return without_launcher({"resources": {"workers": DEFAULT_WORKERS}} | document)


def _check(request: Request, workers: int) -> None:
    steps = request.fewest_steps
    if steps < FEWEST_STEPS:
        raise InvalidRequest(f"--steps must be at least {FEWEST_STEPS}, not {steps}.")
    if request.kill_step is not None and not 1 < request.kill_step < steps:
        raise InvalidRequest(
            f"--kill-step must be from 2 to {steps - 1} with --steps {steps}, not {request.kill_step}: a "
            "drill needs a step before the kill and one after it."
        )
    if workers > 0 and not 0 <= request.kill_rank < workers:
        raise InvalidRequest(
            f"--kill-rank must be from 0 to {workers - 1}, the job's last rank, not {request.kill_rank}."
        )
    if request.seed is not None and not 0 <= request.seed <= MAX_SEED:
        raise InvalidRequest(f"--seed must be from 0 to {MAX_SEED}, not {request.seed}.")
    if request.time_limit_s <= 0:
        raise InvalidRequest("--time-limit must be above zero, such as 10m.")
