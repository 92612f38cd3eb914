"""The ``distroml slurm`` command, which ``deploy/slurm/distroml.sbatch`` runs."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter
from cyclopts.validators import Number

from distroml.cli.context import Ctx
from distroml.cli.specfile import is_spec_file
from distroml.cli.terminal import say
from distroml.common.host.slurm import current, live_state
from distroml.deploy.slurm.batch import Batch
from distroml.deploy.slurm.state import StateDirectory
from distroml.errors import InvalidRequest
from distroml.security.certificates import require_extra


def slurm(
    state_dir: str,
    /,
    *job: Annotated[str, Parameter(allow_leading_hyphen=True)],
    save_timeout: Annotated[float, Parameter(validator=Number(gt=0))] = 200,
    max_requeues: Annotated[int, Parameter(validator=Number(gte=0))] = 100,
    ctx: Ctx,
) -> int:
    """Run a job on a cluster within a Slurm allocation, and resume the runs of the last one.

    Args:
        state_dir: directory for the cluster's state between allocations, on a file system that all hosts share.
        job: the arguments of 'distroml submit'; without any, the cluster runs until the allocation ends.
        save_timeout: seconds that runs get to save after the warning signal.
        max_requeues: how many times the Slurm job may be requeued.
    """
    if ctx.url or ctx.json:
        raise InvalidRequest("'distroml slurm' starts its own cluster; leave out --url and --json.")
    if not state_dir or is_spec_file(state_dir):
        raise InvalidRequest("Name the state directory first: 'distroml slurm STATE_DIR job.yaml'.")
    if "--dry-run" in job:
        raise InvalidRequest("'distroml submit --dry-run' checks a job without an allocation.")
    require_extra()
    batch = Batch(
        allocation=current(os.environ),
        state=StateDirectory(Path(state_dir).expanduser().resolve()),
        arguments=job,
        save_timeout_s=save_timeout,
        max_requeues=max_requeues,
        say=say,
    )
    with batch.state.held_by(batch.allocation, live_state):
        return asyncio.run(batch.run())
