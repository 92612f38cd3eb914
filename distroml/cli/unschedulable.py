"""A warning for submitted jobs that no node can run.

Without it, a typo in a selector, topology or secret name, or a missing Podman, would silently leave a job queued
forever.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Final

from distroml.client import AsyncClient
from distroml.common.decoders import convert
from distroml.errors import DistroMLError
from distroml.model.nodes.inventory import PODMAN, Inventory
from distroml.model.nodes.locations import location_of
from distroml.spec.node_labels import NAME_LABEL, selector_text, terms_of

if TYPE_CHECKING:
    from distroml.client import types

SECRET_WAIT_S: Final = 3.0
"""Time to wait for nodes to report new secrets. An idle node looks for them only when a job arrives."""
POLL_S: Final = 0.25


async def warning_for(client: AsyncClient, job: types.JobView) -> str:
    """Return a warning if no node meets the job's requirements.

    Returns an empty string if some node does, or if the nodes cannot be listed.
    """
    deadline_s = time.monotonic() + (SECRET_WAIT_S if job["spec"].get("secrets") else 0.0)
    try:
        while why := _unmet(job, (await client.nodes())["nodes"]):
            if time.monotonic() >= deadline_s:
                return f"No node suits this job, so it waits: {why}. See 'distroml nodes', or 'distroml cancel {job['job_id']}'."
            await asyncio.sleep(POLL_S)
    except DistroMLError:
        pass  # the job is already submitted, and its status shows why it waits
    return ""


def _unmet(job: types.JobView, nodes: list[types.NodeView]) -> str:
    """Describe the job's requirements that no node meets, or return an empty string."""
    inventories = {node["name"]: convert(node, Inventory) for node in nodes if node["slots"]}
    selector = selector_text(job["spec"].get("node_selector") or "")
    suited: dict[tuple[str, str], set[str]] = {}
    for term in terms_of(selector) if selector else ():
        suited["matches", f"'{term.text}'"] = {
            name
            for name, inventory in inventories.items()
            if term.holds(inventory.labels | {NAME_LABEL: name})
        }
    topology = job["spec"].get("topology", {})
    for tier in filter(
        None, (topology.get("pack"), topology.get("spread")) if topology.get("required") else ()
    ):
        suited["has", f"the label {tier}"] = {
            name
            for name, inventory in inventories.items()
            if getattr(location_of(inventory.labels), tier)
        }
    for secret in job["spec"].get("secrets", ()):
        suited["has", f"the secret {secret}"] = {
            name
            for name, inventory in inventories.items()
            if not inventory.lacks_secret(job["project"], secret)
        }
    if job["spec"].get("image"):
        suited["has", "Podman"] = {
            name for name, inventory in inventories.items() if inventory.packages.get(PODMAN, True)
        }
        suited["runs", "images, which --project-users rules out"] = {
            name for name, inventory in inventories.items() if inventory.projects is None
        }
    if not inventories or set(inventories).intersection(*suited.values()):
        return ""
    nowhere = [f"none {verb} {what}" for (verb, what), names in suited.items() if not names]
    return "; ".join(nowhere) or f"none has all of: {', '.join(what for _, what in suited)}"
