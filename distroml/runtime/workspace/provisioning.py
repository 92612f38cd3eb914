"""Provisions a job's stack (Python, packages and container) on this node, for script and adapter workers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from distroml.runtime.control.messages import NeedImagePin, WorkerPlan
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.workspace.environments import venvs
from distroml.runtime.workspace.images import preparing
from distroml.runtime.workspace.stack import Stack
from distroml.runtime.workspace.workdir.code import unpack_code


def stack_for(plan: WorkerPlan, link: ControlLink, check: Callable[[], None]) -> Stack:
    """Return the job's stack (Python, packages and container), building it first if necessary.

    Progress goes to the job's log.

    Args:
        check: called periodically while waiting; if it raises, the build is aborted.

    Raises:
        InvalidSpec: the stack cannot be built.
        Unavailable: the build failed, but a retry may succeed.
    """
    if plan.spec.image is not None:
        return preparing.stack_for(
            plan, lambda found: link.supply.files(NeedImagePin(found=found), check).image_pin, check
        )
    code_dir = unpack_code(plan, link, check) if plan.spec.environment else Path()
    return venvs.stack_for(plan, code_dir, check)
