"""The stand-in for ``torch.distributed.run.run``, which ``accelerate launch`` and other tools call in their own process."""

from __future__ import annotations

import subprocess
import sys
from argparse import Namespace
from collections.abc import Mapping
from typing import Any

from distroml.launcher.console import FAILED_EXIT
from distroml.launcher.started_by.relay import signals_to
from distroml.launcher.started_by.torchrun import LAUNCHER
from distroml.runtime.script.worker.processes.descendants import die_with_parent
from distroml.spec.frameworks.torchrun import OPTIONS, Line


def run(args: Namespace) -> None:
    """Run ``distroml-run`` with torchrun's parsed arguments, and return once all ranks have succeeded.

    Raises:
        SystemExit: the run has failed. The launcher has already said why.
    """
    parser = sys.modules["torch.distributed.run"].get_args_parser()
    defaults = {name: parser.get_default(name) for name in vars(args)}
    handled = getattr(args, "signals_to_handle", "").split(",")
    sys.stdout.flush()
    with (
        subprocess.Popen(
            [*LAUNCHER, *arguments_of(vars(args), defaults)],
            preexec_fn=die_with_parent,
        ) as launcher,
        signals_to(launcher.pid, {*map(str.strip, handled), *Line.signals_to_handle}),
    ):
        exit_code = launcher.wait()
    if exit_code:
        raise SystemExit(max(exit_code, FAILED_EXIT))


def arguments_of(values: Mapping[str, Any], defaults: Mapping[str, Any]) -> list[str]:
    """Turn torchrun's parsed arguments back into a command line.

    A default is left out, since a tool passes it whether or not the user has asked for it. ``--max-restarts 0`` thus does
    not turn recovery off. The numbers of hosts and ranks are always stated, since the tool has settled them.
    """
    words = []
    for option in OPTIONS:
        value = values.get(option.dest)
        is_default = str(value) == str(defaults.get(option.dest))
        if value is None or (is_default and option.dest not in ("nnodes", "nproc_per_node")):
            continue
        if option.convert:
            text = ",".join(value) if isinstance(value, list) else value
            words.append(f"--{option.name}={text}")
        elif value:
            words.append(f"--{option.name}")
    # Without --use-env, torch.distributed.launch tells a script its local rank in an argument.
    local_rank = [] if values.get("use_env", True) else ["--local-rank=${local_rank}"]
    return [*words, "--", values["training_script"], *local_rank, *values["training_script_args"]]
