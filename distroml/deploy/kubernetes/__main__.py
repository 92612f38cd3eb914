"""The ``python -m distroml.kubernetes`` commands, which generate Secrets and run the operator."""

from __future__ import annotations

import asyncio
import importlib.util
import sys
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter
from cyclopts.validators import Number

from distroml import __version__
from distroml.deploy.kubernetes.credentials import write_secrets
from distroml.deploy.kubernetes.scaling import MAX_LEARNERS, Bounds
from distroml.errors import ConfigError, DistroMLError

Learners = Annotated[int, Parameter(validator=Number(gte=0, lte=MAX_LEARNERS))]
Seconds = Annotated[float, Parameter(validator=Number(gt=0, lte=86_400))]

app = App(name="python -m distroml.kubernetes", help="DistroML on Kubernetes.", version=__version__)


@app.command
def secrets(
    directory: Path,
    /,
    *,
    namespace: str = "distroml",
    voters: Annotated[int, Parameter(validator=Number(gte=1, lte=7))] = 3,
    learners: Learners = 64,
    host: Annotated[tuple[str, ...], Parameter(negative=())] = (),
) -> None:
    """Create certificates and an admin token for kustomize. Run it again to renew certificates.

    Args:
        directory: the output directory; the manifests look in deploy/kubernetes/secrets.
        namespace: the namespace that the nodes run in.
        voters: the number of voters in the manifests.
        learners: the maximum number of learners.
        host: an additional host name under which clients reach the API.
    """
    write_secrets(directory, namespace=namespace, voters=voters, learners=learners, hosts=host)
    print(f"The Secrets are in {directory}. Git ignores it, so keep a copy in a safe place.")


@app.command
def run(
    *,
    learner_slots: Annotated[int, Parameter(validator=Number(gte=1))],
    max_learners: Learners,
    min_learners: Learners = 0,
    namespace: str = "distroml",
    scale_down_delay_s: Seconds = 300,
    interval_s: Seconds = 5,
    health_url: str | None = None,
) -> None:
    """Run the operator. It finds DistroML as the command line does, and needs a cluster admin's token.

    Args:
        learner_slots: the number of slots on each learner.
        max_learners: the maximum number of learners.
        min_learners: the minimum number of learners.
        namespace: the namespace that the learners run in.
        scale_down_delay_s: how long a learner stays after it was last needed.
        interval_s: how often jobs and learners are polled.
        health_url: where to serve the liveness probe.
    """
    if min_learners > max_learners:
        raise ConfigError(
            f"--min-learners ({min_learners}) must not exceed --max-learners ({max_learners})."
        )
    if importlib.util.find_spec("kopf") is None:
        raise ConfigError(
            "The operator needs kopf: pip install '.[kubernetes]' in DistroML's repository"
        )
    from distroml.deploy.kubernetes.operator import operate

    bounds = Bounds(learner_slots, min_learners, max_learners, scale_down_delay_s)
    asyncio.run(operate(namespace, bounds, interval_s, health_url))


if __name__ == "__main__":
    try:
        app()
    except DistroMLError as error:
        print(error.detail, file=sys.stderr)
        sys.exit(error.exit_code)
