"""Validation of the ``distroml-run`` command line, and its translation into node settings and a job."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from distroml.cli.durations import parse_duration
from distroml.errors import InvalidSpec
from distroml.launcher.console import PROGRAM
from distroml.launcher.started_by.torchrun import VARIABLE as OPT_IN
from distroml.runtime.script.inside.injected.hooks import switches, table
from distroml.spec.frameworks import torchrun
from distroml.spec.frameworks.torchrun import Line
from distroml.spec.scripts import RESIZES, rehearsal_delay_s

MAX_RESTARTS: Final = 10_000
"""The largest ``max_restarts`` that a job specification allows."""
MAX_NAME_CHARACTERS: Final = 63
SHUTDOWN_TIMEOUT_S: Final = 30


def parse(arguments: Sequence[str], environ: Mapping[str, str]) -> Line:
    """Parse and check a command line.

    Raises:
        DistroMLError: names the option or variable that is wrong or not supported.
    """
    line = torchrun.parse(arguments, environ, extra=torchrun.OWN_OPTIONS, program=PROGRAM)
    if line.help:
        return line
    for dest, (applies, why) in _limits(line).items():
        if applies:
            raise InvalidSpec(f"{line.given[dest]} is not supported{why}.")
    for dest in ("hang_limit", "state_every"):
        duration_s(line, dest)
    rehearsal_delay_s(environ)
    if (opt_in := environ.get(OPT_IN, "")) not in ("", "0", "1"):
        raise InvalidSpec(f"{OPT_IN} must be 0 or 1, not {opt_in!r}.")
    if "state_dir" in line.given and not line.extra["state_dir"].strip():
        raise InvalidSpec(f"{line.given['state_dir']} is empty; name a folder or a bucket.")
    if "state_from" in line.given and not state_from(line)[0].strip():
        raise InvalidSpec(f"{line.given['state_from']} names no directory; write DIR or DIR@STEP.")
    for dest in ("keep_every_n_steps", "keep_batch_of"):
        if line.extra.get(dest) == 0:
            raise InvalidSpec(f"{line.given[dest]} must be 1 or more.")
    for dest in ("state_every", "state_from", "keep_every_n_steps", "accept_changes", "requeue"):
        if line.extra.get(dest) and "state_dir" not in line.given:
            raise InvalidSpec(f"{line.given[dest]} has no effect without --state-dir.")
    _check_hooks(line)
    return line


def hooks_off(line: Line) -> list[str]:
    """Return the features whose hooks the command line turns off, including those that need them."""
    return switches.turned_off(line.extra.get("hooks_off", ""))


def _check_hooks(line: Line) -> None:
    if problem := switches.problem(line.extra.get("hooks_off", "")):
        raise InvalidSpec(f"{line.given['hooks_off']} {problem}.")
    needs = {"in_place": table.IN_PLACE, "state_dir": table.MEMORY, "keep_batch_of": table.MEMORY}
    for dest, feature in needs.items():
        if line.extra.get(dest) and feature.name in hooks_off(line):
            raise InvalidSpec(
                f"{line.given[dest]} needs the hooks '{feature.name}', which {line.given['hooks_off']} turns off; "
                "leave out one of the two."
            )


def _limits(line: Line) -> dict[str, tuple[bool, str]]:
    """Map each partly supported option to whether its value is unsupported, and the error message's suffix."""
    return {
        "logs_specs": (
            line.logs_specs not in (None, "default"),
            " with a plugin of torchrun's agent; use --log-dir, --redirects and --tee",
        ),
        "start_method": (
            line.run_path and line.start_method != "spawn",
            f" with --run-path and {line.start_method}; each rank gets a new interpreter, as with spawn",
        ),
        "print_completion": (line.print_completion is not None, "; --help lists the options"),
    }


def without_effect(line: Line, environ: Mapping[str, str]) -> list[str]:
    """Return a notice for each setting that only torchrun's agent acts on, and that a script can run without."""
    notices = []
    if line.event_log_handler != "null":
        option = line.given["event_log_handler"]
        notices.append(f"{option} has no effect; the dashboard shows the run's events")
    if environ.get(torchrun.FILE_TIMER) == "1":
        notices.append(f"{torchrun.FILE_TIMER} has no effect; --hang-limit ends a run that hangs")
    return notices


def unprotected(line: Line) -> list[str]:
    """Return a notice for each option that turns protection off, as copied launch lines often do by accident."""
    notices = []
    if "max_restarts" in line.given and line.max_restarts <= 0:
        option = line.given["max_restarts"]
        notices.append(
            f"{option} 0 turns recovery off; without it, the run survives lost ranks and hosts"
        )
    if off := hooks_off(line):
        features = "all hooks" if len(off) == len(table.FEATURES) else f"the hooks {', '.join(off)}"
        notices.append(f"{line.given['hooks_off']} turns off {features}")
    return notices


def check_program(line: Line) -> None:
    """Raise ``InvalidSpec`` if the program of the ranks cannot be started."""
    program = line.command(sys.executable)[0]
    if shutil.which(program) is None:
        hint = f" Make it executable, and write ./{program}." if os.path.isfile(program) else ""
        raise InvalidSpec(f"'{program}' is neither a command nor an executable file.{hint}")


def node_settings(line: Line, ranks: int) -> dict[str, Any]:
    """Return the settings with which a node runs the command line's script in the current folder."""
    return {
        "slots": ranks,
        "scripts_only": True,
        "script_dir": Path.cwd(),
        "script_dir_set_aside": line.extra.get("set_aside", False),
        "script_restarts": "counted" if "max_restarts" in line.given else "external",
        "unrequested_gpus": "all",
        "start_timeout_ms": 3_600_000,
    }


def job_document(line: Line, ranks: int) -> dict[str, Any]:
    """Return the job specification for a command line.

    Its ``script`` is only for display, since each host has its own arguments, which may contain secrets.
    """
    if is_alone_in_place(line, ranks) and "state_dir" not in line.given:
        raise InvalidSpec(
            f"{line.given['in_place']} needs two ranks or more, since a new rank gets its state from a survivor. "
            "Leave it out, raise --nproc-per-node, or add --state-dir."
        )
    stem = line.script if line.module else Path(line.script).stem
    name = "-".join(re.findall("[A-Za-z0-9]+", stem[:MAX_NAME_CHARACTERS]))
    shown = re.sub(r"[^\w./-]", "_", os.path.basename(line.script), flags=re.ASCII)
    document = {
        "name": name or "job",
        "script": f"./{shown}"
        if line.no_python
        else shlex.join(["python", *["-m"][: line.module], shown]),
        "resources": {"workers": ranks},
        "in_place": line.extra.get("in_place", False) and not is_alone_in_place(line, ranks),
        "standby": not line.extra.get("no_standby", False),
        "on_restart": line.extra.get("on_restart", ""),
        "hang_limit_s": duration_s(line, "hang_limit"),
    }
    if may_resize(line):
        document["env"] = {RESIZES: "1"}
    if "max_restarts" in line.given:
        document["max_restarts"] = min(line.max_restarts, MAX_RESTARTS)
        document["standby"] &= line.max_restarts > 0
    return document


def may_resize(line: Line) -> bool:
    """Return whether ``--nnodes`` is a range, which is the consent to go on with another number of ranks."""
    return line.nnodes[0] < line.nnodes[1]


def is_alone_in_place(line: Line, ranks: int) -> bool:
    """Return whether ``--in-place`` is given for one rank. Its job then restarts from memory, as with a script's own loop."""
    return bool(line.extra.get("in_place")) and ranks * line.nnodes[1] == 1


def duration_s(line: Line, dest: str) -> float | None:
    """Return the value of one of the launcher's own options that takes a time, if it was given."""
    text = line.extra.get(dest)
    return None if text is None else parse_duration(text, line.given[dest])


def state_from(line: Line) -> tuple[str, int | None]:
    """Return the directory that ``--state-from`` names, and its step if it has one."""
    place, at, step = line.extra["state_from"].rpartition("@")
    return (place, int(step)) if at and step.isdecimal() else (line.extra["state_from"], None)


def shutdown_timeout_s(line: Line) -> int:
    return SHUTDOWN_TIMEOUT_S if line.shutdown_timeout is None else line.shutdown_timeout
