"""Reads the options of a run from a rank's variables, for its controller and for its worker."""

from __future__ import annotations

import sys
from collections.abc import Mapping

from distroml.model.layout.script_plan import Options
from distroml.runtime.script.inside.injected import line


def options_in(environ: Mapping[str, str]) -> Options:
    keeps_state, ranks = bool(environ.get(line.STATE_SOCKET)), int(environ.get("WORLD_SIZE", "1"))
    return Options(line.IN_PLACE in environ, keeps_state, ranks, bool(environ.get(line.RESIZES)))


def has_elastic() -> bool:
    """Return whether this process has loaded ``distroml.elastic``, which brings its own recovery."""
    return f"{__package__}.elastic.run" in sys.modules
