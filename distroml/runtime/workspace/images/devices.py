"""Chooses the GPUs and network adapters that a job's container gets.

A container gets all GPUs of the node or none, because a rank that survives a failure must be able to reach the GPU of a
rank that joins later. ``CUDA_VISIBLE_DEVICES`` selects the job's own GPUs, as it does outside a container.
"""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Final, NamedTuple

from distroml.errors import InvalidSpec
from distroml.runtime.accelerators.vendors import NVIDIA
from distroml.runtime.control.messages import WorkerPlan

_CDI_DIRECTORIES: Final = ("etc/cdi", "var/run/cdi")
_CDI_KIND: Final = "nvidia.com/gpu"
_OTHER_GPUS: Final = ("dev/kfd", "dev/dri")
"""The files of AMD's and Intel's drivers, whose libraries are part of the image."""
_NETWORK: Final = ("dev/infiniband", "dev/gdrdrv")


class Devices(NamedTuple):
    """The values for Podman's ``--device``, and a warning for the job's log if GPUs are left out."""

    names: list[str]
    warning: str = ""


def devices_for(plan: WorkerPlan, root: Path = Path("/")) -> Devices:
    """Return the devices for a worker's container, on the host whose files are below ``root``.

    Raises:
        InvalidSpec: the job asks for GPUs, which Podman cannot pass through here.
    """
    names = _present(root, _NETWORK)
    if plan.visible_gpus == () or str(plan.spec.env.get(NVIDIA.visibility)) in ("", "-1"):
        return Devices(names)
    names += _present(root, _OTHER_GPUS)
    if _has_cdi_file(root):
        # "all" leaves out the instances of MIG.
        instances = [gpu for gpu in plan.visible_gpus or () if gpu.startswith("MIG-")]
        return Devices([*names, *(f"{_CDI_KIND}={device}" for device in ("all", *instances))])
    if not any((root / driver.lstrip("/")).exists() for driver in NVIDIA.drivers):
        return Devices(names)
    problem = (
        f"image: containers on node '{plan.node}' cannot use its GPUs, since it has no CDI file for them. Install NVIDIA's "
        "Container Toolkit there, and run 'nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml'."
    )
    if plan.spec.is_given_gpus or plan.spec.names_gpus:
        raise InvalidSpec(problem, field="image")
    return Devices(names, problem)


def _present(root: Path, names: tuple[str, ...]) -> list[str]:
    """Return the paths in ``names`` that exist under ``root``, except empty directories, which Podman rejects."""
    paths = (root / name for name in names)
    return [
        str(path) for path in paths if path.exists() and (not path.is_dir() or any(path.iterdir()))
    ]


def _has_cdi_file(root: Path) -> bool:
    kind = re.compile(rf"""kind["']?\s*:\s*["']?{re.escape(_CDI_KIND)}\b""")
    for path in (file for directory in _CDI_DIRECTORIES for file in root.glob(f"{directory}/*")):
        with contextlib.suppress(OSError):
            if path.suffix in (".json", ".yaml") and kind.search(path.read_text(errors="replace")):
                return True
    return False
