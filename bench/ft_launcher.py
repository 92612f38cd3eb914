"""The baseline of NVIDIA's ``ft_launcher``, a torchrun with health checks, which also restarts all ranks."""

from __future__ import annotations

import importlib.util
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from importlib import metadata
from pathlib import Path

from bench import torchrun

PACKAGE = "nvidia_resiliency_ext"
HOW_TO_GET = "ft_launcher is not installed, so it is left out; bench/README.md says how to add it"
OPTIONS = (
    *("--ft-gpu-memory-reclaim-timeout", "0"),
    *("--ft-enable-nic-healthcheck", "false"),
    *("--ft-max-no-progress-cycles", "0"),
)
"""The options with which it waits for no GPU and no network card, and restarts a script that saves nothing."""


def installed() -> bool:
    return importlib.util.find_spec(PACKAGE) is not None


def version() -> str:
    return f"ft_launcher {metadata.version(PACKAGE)}"


def restarted(
    script: Sequence[str], ranks: int, place: Path, environ: Mapping[str, str]
) -> AbstractAsyncContextManager[object]:
    """Return a context that runs a script under ``ft_launcher``."""
    options = ("--standalone", "--nproc-per-node", str(ranks), *OPTIONS)
    launcher = f"{PACKAGE}.fault_tolerance.launcher"
    return torchrun.launched(options, script, place, torchrun.OWN_STORES | dict(environ), launcher)
