"""Checks whether the installed torch build can use a host's GPUs, without importing torch."""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Final

Capability = tuple[int, int]

INDEX: Final = "https://download.pytorch.org/whl"
OLDEST_DRIVERS: Final = {11: 450, 12: 525, 13: 580}
"""The minimum driver for each major CUDA version. Minor versions are compatible (CUDA's release notes)."""
_TO_HOPPER: Final = (5, 0), (9, 9)
_FROM_VOLTA: Final = (7, 0), (12, 9)
_FROM_TURING: Final = (7, 5), (12, 9)
PUBLISHED: Final[dict[str, dict[str, tuple[Capability, Capability]]]] = {
    "2.8": {"12.8": _FROM_VOLTA, "12.6": _TO_HOPPER, "12.9": _FROM_VOLTA},
    "2.9": {"12.8": _FROM_VOLTA, "12.6": _TO_HOPPER, "13.0": _FROM_TURING},
    "2.10": {"12.8": _FROM_VOLTA, "12.6": _TO_HOPPER, "13.0": _FROM_TURING},
    "2.11": {"13.0": _FROM_TURING, "12.6": _TO_HOPPER, "12.8": _FROM_TURING},
    "2.12": {"13.0": _FROM_TURING, "12.6": _TO_HOPPER, "13.2": _FROM_TURING},
    "2.13": {"13.0": _FROM_TURING, "12.6": _TO_HOPPER, "12.9": _FROM_TURING, "13.2": _FROM_TURING},
    "2.14": {"13.0": _FROM_TURING, "12.6": _TO_HOPPER, "13.2": _FROM_TURING, "13.4": _FROM_TURING},
}
"""The compute capability range of each official torch build, by release and CUDA version.

Builds are in order of preference. Recent releases list their ranges in ``torch.cuda.PYTORCH_RELEASES_CODE_CC``.
"""


@dataclass(frozen=True)
class Build:
    """A torch build's version and CUDA version, as found in ``torch.version``."""

    version: str
    cuda: str = ""
    has_plugin: bool = False
    """Whether another installed package registers a device backend with torch."""

    @property
    def published(self) -> dict[str, tuple[Capability, Capability]]:
        """The official builds of this torch release. Empty for nightlies and unknown releases."""
        release = re.fullmatch(r"(\d+\.\d+)\.\d+(\+.*)?", self.version)
        return PUBLISHED.get(release[1], {}) if release else {}


def installed_build() -> Build | None:
    """Read the installed torch build from its ``version.py``. Return None if that is not possible."""
    try:
        spec = find_spec("torch")
        if spec is None or spec.origin is None:
            return None
        text = Path(spec.origin).with_name("version.py").read_text()
    except (ImportError, OSError, ValueError):
        return None
    values = dict(re.findall(r"""^(\w+)(?::[^=\n]+)? *= *['"]([^'"]*)['"]""", text, re.MULTILINE))
    if "__version__" not in values:
        return None
    from importlib.metadata import entry_points  # slow to import, and most nodes never get here

    has_plugin = bool(entry_points(group="torch.backends"))
    return Build(values["__version__"], values.get("cuda", ""), has_plugin)


def misfit(
    build: Build, driver: str, driver_cuda: str, gpus: Iterable[tuple[str, Capability | None]]
) -> str:
    """Explain why a torch build cannot use the GPUs and how to fix it, or return "".

    The result is also empty if compatibility is unknown.

    Args:
        driver_cuda: the newest CUDA that the driver supports, including a compatibility package.
        gpus: the model and compute capability of each GPU.
    """
    known = {model: capability for model, capability in gpus if capability is not None}
    supported = _major(driver_cuda) or max(
        (cuda for cuda, oldest in OLDEST_DRIVERS.items() if oldest <= _major(driver)), default=0
    )
    if not (why := _cause(build, driver, supported, known)):
        return ""
    return f"torch {build.version} {why}. {_remedy(build, supported, known.values())}"


def _cause(build: Build, driver: str, supported: int, gpus: dict[str, Capability]) -> str:
    if not build.cuda:
        return (
            "" if build.has_plugin else "is built without CUDA, so it cannot use this node's GPUs"
        )
    if build.version.endswith(f"+{_tag(build.cuda)}") and build.cuda in build.published:
        for model, (major, minor) in gpus.items():
            if not _has_kernels(build, build.cuda, (major, minor)):
                return f"has no kernels for the {model} (compute capability {major}.{minor})"
    if 0 < supported < (needed := _major(build.cuda)):
        oldest = (
            f"driver {OLDEST_DRIVERS[needed]} or newer"
            if needed in OLDEST_DRIVERS
            else "a newer driver"
        )
        return f"is built for CUDA {build.cuda}, which needs {oldest}, and this host has {driver}"
    return ""


def _remedy(build: Build, supported: int, capabilities: Collection[Capability]) -> str:
    if not build.published:
        wanted = f"CUDA {supported}" if supported else "CUDA"
        driver = ", or a newer driver" if build.cuda else ""
        return f"Install a build of it for {wanted}{driver}; then restart the node."
    suitable = [
        cuda
        for cuda in build.published
        if all(_has_kernels(build, cuda, capability) for capability in capabilities)
    ]
    if not suitable:
        return "No published build suits all of these GPUs: hide some with CUDA_VISIBLE_DEVICES, or build torch for them."
    cuda = next((version for version in suitable if _major(version) <= supported), None)
    first = ""
    if cuda is None:
        cuda = build.cuda if build.cuda in suitable else suitable[0]
        first = f"Install driver {OLDEST_DRIVERS[_major(cuda)]} or newer. "
        if cuda == build.cuda:
            return first.strip()
    # Include the local version label, or pip would consider the installed build sufficient.
    wanted = f"torch=={build.version.partition('+')[0]}+{_tag(cuda)}"
    pip = shlex.join(
        [sys.executable, "-m", "pip", "install", wanted, "--index-url", f"{INDEX}/{_tag(cuda)}"]
    )
    return f"{first}Run '{pip}', or give {_tag(cuda)} to its installer (docs/install.md); then restart the node."


def _has_kernels(build: Build, cuda: str, capability: Capability) -> bool:
    oldest, newest = build.published[cuda]
    return oldest <= capability <= newest


def _tag(cuda: str) -> str:
    return f"cu{cuda.replace('.', '')}"


def _major(version: str) -> int:
    major = version.partition(".")[0]
    return int(major) if major.isdecimal() else 0
