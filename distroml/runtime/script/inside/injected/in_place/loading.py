"""Installation of recovery in place when the script imports torch, if the job requests it.

Importing torch earlier would miss environment variables that the script sets for it. In a standby process, preloading
imports triggers the installation too.
"""

from __future__ import annotations

import importlib
import os

from ..hooks import switches, table
from ..line import DIRECTORY, FRONTS, IN_PLACE, LOG_CLAIMS, obstacle

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..hooks.imports import Imports
    from ..line import Named
    from ..workdir.boundaries import Boundaries


def watch(imports: Imports, boundaries: Boundaries, falls_back: Callable[[Named], None]) -> None:
    """Arrange to install recovery in place when torch is imported, if the job requests it.

    If the installation fails, ``falls_back`` receives the obstacle and the script runs without it.
    """

    def install(torch: object) -> None:
        try:
            importlib.import_module(os.environ[FRONTS]).install()
        except Exception as error:  # another Python or torch may fail in any way
            falls_back(_obstacle_of(error, getattr(torch, "__version__", "?")))

    if os.environ.get(IN_PLACE) == "1" and not table.IN_PLACE.is_on:
        falls_back(obstacle("hooks-off", variable=switches.VARIABLE))
    elif os.environ.get(IN_PLACE) == "1":
        imports.after("torch", install)
        _record_open_files(imports, boundaries, os.environ[DIRECTORY])


def _record_open_files(imports: Imports, boundaries: Boundaries, directory: str) -> None:
    """Start recording open files now, because a script may open its log before it imports torch."""
    from ..workdir.open_files import OpenFiles

    claims = os.path.normpath(os.path.join(directory, LOG_CLAIMS))
    opened = OpenFiles(boundaries.working_directory, claims, is_external=bool(boundaries.external))
    opened.install()
    imports.after("gzip", opened.watch_gzip)


def _obstacle_of(error: Exception, torch_version: str) -> Named:
    missing = error.name if isinstance(error, ModuleNotFoundError) else None
    if missing and f"{os.environ[FRONTS]}.".startswith(f"{missing}."):
        return obstacle("python-lacks-distroml")
    return obstacle("unfit-torch", version=torch_version, error=f"{type(error).__name__}: {error}")
