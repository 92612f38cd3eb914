"""``distroml drill``: measure locally what a failure would cost a training program."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Final

import msgspec
from cyclopts import Parameter

from distroml.cli import scratch
from distroml.cli.commands.submit import Options
from distroml.cli.context import Ctx
from distroml.cli.durations import parse_duration
from distroml.cli.selectors import Repeated, Switch
from distroml.common.missing_packages import FOR_TRAINING
from distroml.errors import ConfigError, DistroMLError, InvalidRequest

CLEANUP_S: Final = 10.0
"""Time allowed for an interrupted drill to save its logs and clean up."""
SETTINGS: Final = ("DISTROML_HOOKS_OFF", "DISTROML_REHEARSE_AFTER", "DISTROML_SNAPSHOT_EVERY")
"""The variables of the shell that decide how ``distroml-run`` recovers."""


def drill(
    *,
    script: str | None = None,
    workers: int | None = None,
    steps: int | None = None,
    kill_step: int | None = None,
    kill_rank: int = 0,
    lose_node: Switch = False,
    in_place: Annotated[bool | None, Parameter(negative="--no-in-place")] = None,
    on_restart: Annotated[str | None, Parameter(allow_leading_hyphen=True)] = None,
    standby: Annotated[bool | None, Parameter(negative="--no-standby")] = None,
    gpus: Annotated[bool | None, Parameter(negative="--no-gpus")] = None,
    seed: int | None = None,
    env: Repeated = None,
    code: str | None = None,
    no_code: Switch = False,
    time_limit: str = "15m",
    logs: Path | None = None,
    apply: Switch = False,
    mark: Switch = False,
    ctx: Ctx,
) -> int:
    """Run a distroml-run command on a copy of its folder, with and without a kill, and compare. Needs no cluster.

    If the script's loops are not protected, it finds them in your code or in an installed package, and tests a run
    in which they are marked.

    Args:
        script: the distroml-run or torchrun command, or that of each rank, as one argument; the same as writing it after --.
        workers: number of ranks; default: that of the command's launcher, else 2.
        steps: number of optimizer steps in each run; default: 10, or more to pass an epoch, an evaluation and a save.
        kill_step: the step that the kill interrupts; default: past the middle, and past those three.
        kill_rank: the rank to kill.
        lose_node: submit to a cluster with the ranks on two nodes, and kill that rank's whole node.
        in_place: add --in-place; default: only to a command that is not one of distroml-run.
        on_restart: arguments that are added once the script has saved something, such as --resume.
        standby: keep standby processes; default: yes, as distroml-run does.
        gpus: give each rank a GPU; default: as distroml-run or torchrun would, else if this host has enough.
        seed: seed Python, NumPy and torch with this plus the rank, for a program that sets no seed.
        env: NAME=value for the workers, which also get this shell's variables; may be repeated.
        code: directory of which each run gets a copy; default: the current one.
        no_code: run in an empty directory.
        time_limit: timeout for each run.
        logs: directory in which to keep the logs of the runs and nodes, and the patch.
        apply: write the marks into your source files as a patch, if they have held; those of a package are stored.
        mark: store the marks in distroml-marks.toml, if they have held; distroml-run and submit then use them.
    """
    if script is None:
        raise InvalidRequest("Specify what to drill: 'distroml drill -- python train.py'.")
    if ctx.url:
        raise InvalidRequest("A drill starts its own nodes on this machine; leave --url out.")
    if mark and (apply or no_code):
        raise InvalidRequest(
            "--mark stores the marks, and --apply writes them into your source; choose one."
            if apply
            else "--mark stores the marks in the project's folder; leave --no-code out."
        )
    if sys.platform != "linux" or not all(map(find_spec, FOR_TRAINING)):
        raise ConfigError(
            "A drill trains here, so it needs Linux and the full package: pip install . in DistroML's repository."
        )
    job = Options(
        script=script, workers=workers, on_restart=on_restart, env=env, code=code, no_code=no_code
    )
    request = {
        "document": job.applied_to(None, {}),
        "variables": {name: os.environ[name] for name in SETTINGS if name in os.environ},
        "steps": steps,
        "kill_step": kill_step,
        "kill_rank": kill_rank,
        "lose_node": lose_node,
        "in_place": in_place,
        "standby": standby,
        "gpus": gpus,
        "seed": seed,
        "time_limit_s": parse_duration(time_limit, "--time-limit"),
        "request_timeout_s": ctx.timeout_s,
        "logs": logs and _log_directory(logs),
        "apply": apply,
        "mark": mark,
        "json": ctx.json,
    }
    folder = scratch.make()
    try:
        return _run_subprocess(msgspec.json.encode(request), folder)
    finally:
        scratch.remove(folder)


def _log_directory(path: Path) -> str:
    try:
        path.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=path).close()
    except OSError as error:
        raise InvalidRequest(
            f"--logs: {path} cannot be written: {error.strerror}. Name another directory."
        ) from None
    return str(path.absolute())


def _run_subprocess(request: bytes, folder: Path) -> int:
    """Run ``distroml.local_cluster.drill`` as a subprocess and return its exit code.

    The subprocess has its own session, so it can still clean up if this process is killed.
    """
    # The addresses, tokens and node settings of a real cluster must not reach the drill's nodes.
    environ = {name: value for name, value in os.environ.items() if "DISTROML_" not in name}
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "distroml.local_cluster.drill", folder],
        stdin=subprocess.PIPE,
        env=environ,
        start_new_session=True,
    )
    assert process.stdin is not None
    try:
        with process.stdin:
            process.stdin.write(request + b"\n")
            process.stdin.flush()
            code = process.wait()
    finally:
        try:
            process.wait(CLEANUP_S)
        except (subprocess.TimeoutExpired, KeyboardInterrupt):
            process.kill()
    if code < 0:
        raise DistroMLError(f"The drill's process was killed by signal {-code}.")
    return code
