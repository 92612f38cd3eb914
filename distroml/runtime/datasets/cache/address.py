"""The environment variable that points a job's processes to their node's dataset socket. No I/O."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Struct

from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.control.sockets import data_path

VARIABLE: Final = "DISTROML_DATA_LINK"


class Address(Struct, frozen=True):
    """The location of a node's dataset socket and the calling job, stored as JSON in ``VARIABLE``.

    The address holds no secret, because the node identifies the caller through the kernel.
    """

    path: str
    job_id: str
    node: str
    run_dir: str = ""
    """The run's directory. Workers of earlier releases, whose nodes may not support pinning paths, leave it empty."""


def address_of(plan: WorkerPlan) -> Address:
    return Address(str(data_path(plan.control_path)), plan.job_id, plan.node, plan.run_dir)


def variables_of(plan: WorkerPlan) -> dict[str, str]:
    """Return the environment variables through which a worker's child processes reach the dataset socket."""
    return {VARIABLE: msgspec.json.encode(address_of(plan)).decode()}
