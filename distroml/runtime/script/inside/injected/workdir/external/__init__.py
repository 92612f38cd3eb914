"""A script's side of an external working directory, which is too large to scan and may be shared.

``workspace.external`` is the worker's side.
"""

from __future__ import annotations

import json
import os

from ... import line


def settings(directory: str) -> dict[str, str]:
    """Return the real paths of an external working directory (``folder``) and of its backups (``originals``).

    The result is empty if the run has its own working directory. ``directory`` is the program directory.
    """
    try:
        with open(os.path.join(directory, line.EXTERNAL), "rb") as file:
            return dict(json.load(file))
    except OSError:
        return {}


def own_file(name: str) -> str:
    """Return the path for a file that DistroML writes: in the working directory, unless that is external.

    In an external directory it would be in the user's way, and another run would mistake it for its own.
    """
    directory = os.environ.get(line.DIRECTORY, "")
    is_external = directory and settings(directory)
    return os.path.normpath(os.path.join(directory, line.FILES, name)) if is_external else name
