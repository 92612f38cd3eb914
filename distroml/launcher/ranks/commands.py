"""Pure functions that compute each local rank's command and environment as torchrun does."""

from __future__ import annotations

import os
import re
import signal
import zlib
from collections.abc import Collection, Mapping
from pathlib import Path
from string import Template

from distroml.errors import InvalidSpec
from distroml.launcher import options
from distroml.launcher.cluster import KEY_VARIABLE, Cluster, Host
from distroml.launcher.signals import WARNINGS
from distroml.launcher.started_by import torchrun
from distroml.runtime.accelerators.interfaces import with_defaults
from distroml.runtime.script.inside.injected.hooks import switches
from distroml.runtime.script.inside.injected.line import (
    BATCH_RANKS,
    ENDPOINT_PORT,
    IN_PLACE,
    LAUNCHER,
    LIST_HOOKS,
    RESIZES,
    RUN_ID,
    STATE_DIR,
)
from distroml.runtime.script.inside.restore.rollback.kept import wire
from distroml.runtime.script.worker.processes.launcher_link import Greeting, LocalRank
from distroml.spec.frameworks.torchrun import C10D_PORT, FILE_TIMER, STATIC_PORT, Line
from distroml.spec.gpus import VISIBLE_GPUS


def greeting_for(
    line: Line,
    host: Host,
    cluster: Cluster,
    python: str,
    *,
    has_state: bool = False,
    state_root: Path | None = None,
) -> Greeting:
    """Return the commands and environment with which the workers start this host's ranks.

    Args:
        state_root: the state directory, if it is a folder.

    Raises:
        InvalidSpec: ``--virtual-local-rank`` is set, and there are fewer visible GPUs than ranks.
    """
    defaults = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}
    if host.ranks > 1:
        defaults["OMP_NUM_THREADS"] = "1"
    common = {
        "ROLE_NAME": line.role,
        "TORCHELASTIC_RUN_ID": cluster.run_id,
        "TORCHELASTIC_MAX_RESTARTS": str(line.max_restarts),
        "TORCHELASTIC_SIGNALS_TO_HANDLE": ",".join(line.signals_to_handle),
        LAUNCHER: str(host.directory),
        RUN_ID: cluster.run_id,
    }
    if "state_dir" in line.given:
        common[wire.SOCKET_VARIABLE] = str(host.directory / wire.SOCKET)
    if state_root is not None:
        common[STATE_DIR] = str(state_root)
    if options.is_alone_in_place(line, host.ranks):
        common[IN_PLACE] = "1"
    if options.may_resize(line):
        common[RESIZES] = "1"
    if "keep_batch_of" in line.given:
        common[BATCH_RANKS] = str(line.extra["keep_batch_of"])
    if "hooks_off" in line.given:
        common[switches.VARIABLE] = line.extra["hooks_off"]
    if line.extra.get("list_hooks"):
        common[LIST_HOOKS] = "1"
    if port := _endpoint_port(line):
        common[ENDPOINT_PORT] = str(port)
    if host.environ.get(FILE_TIMER) == "1":  # a script that sets timers needs a file to write to
        common["TORCHELASTIC_TIMER_FILE"] = os.devnull
    program, *words = line.command(python)
    of_outer_run = wire.SOCKET_VARIABLE, STATE_DIR, RESIZES, BATCH_RANKS
    hidden = KEY_VARIABLE, torchrun.VARIABLE, *of_outer_run
    of_tasks = host.allotment.variables
    ranks = [
        LocalRank(
            [program, *(Template(word).safe_substitute(local_rank=rank) for word in words)],
            common | (_only_gpu(rank, host.environ) if line.virtual_local_rank else {}),
            host.cpus[rank] if host.cpus else (),
            _without(hidden, of_tasks[rank]) if of_tasks else {},
        )
        for rank in range(host.ranks)
    ]
    ignores_roles = host.environ.get("TORCH_ELASTIC_WORKER_IDENTICAL") == "1"
    role = 0 if ignores_roles else zlib.crc32(os.fsencode(line.role))
    environment = with_defaults(defaults | cluster.variables, _without(hidden, host.environ))
    return Greeting(
        environment,
        ranks,
        cluster.store,
        role,
        has_state,
        takes_spares=cluster.rank_counts is not None,
        aliases=dict(host.allotment.aliases),
        ignored_signals=_ignored_signals(line),
    )


def _ignored_signals(line: Line) -> tuple[int, ...]:
    """Return the scheduler's warnings that must not kill a script, since its job has to last until it is requeued.

    Batch scripts for Lightning and submitit ask for one, whose handler those install only without a launcher.
    """
    names = sorted({*WARNINGS} - {*line.signals_to_handle}) if line.extra.get("requeue") else []
    return tuple(signal.Signals[name].value for name in names)


def _without(names: Collection[str], environ: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environ.items() if name not in names}


def _endpoint_port(line: Line) -> int:
    """Return the port at which torchrun would have a store that a script can name itself, or 0 for a random one."""
    if line.standalone:
        return 0
    if named := re.search(r":(\d+)\s*\Z", line.rdzv_endpoint):
        return int(named[1])
    if line.rdzv_backend != "static":
        return C10D_PORT
    if line.master_port is None:
        return STATIC_PORT if line.nnodes[1] > 1 else 0
    return line.master_port


def _only_gpu(local_rank: int, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with which a rank sees only its own GPU, as device 0."""
    gpu = str(local_rank)
    if VISIBLE_GPUS in environ:
        visible = environ[VISIBLE_GPUS].split(",")
        if local_rank >= len(visible):
            raise InvalidSpec(
                f"--virtual-local-rank: {VISIBLE_GPUS}={environ[VISIBLE_GPUS]} has no GPU for local rank "
                f"{local_rank}; lower --nproc-per-node."
            )
        gpu = visible[local_rank].strip()
    return {"LOCAL_RANK": "0", VISIBLE_GPUS: gpu}
