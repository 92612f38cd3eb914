"""``python -m tests.cli.importing FILE ARGUMENTS``: the command line, and in FILE which modules it asked for, and who did first.

What libraries import for themselves is left out, and what was loaded before counts: both differ between machines.
"""

from __future__ import annotations

import builtins
import json
import sys
from pathlib import Path
from typing import Any


def _is_ours(module: str) -> bool:
    return module.partition(".")[0] == "distroml"


def main() -> int:
    """The process."""
    importers: dict[str, str] = {}
    original = builtins.__import__

    def noting(
        name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
    ) -> Any:
        module = original(name, globals, locals, fromlist, level)
        importer = (globals or {}).get("__name__", "")
        # C code imports in the name of its caller, with a list.
        if _is_ours(importer) and not isinstance(fromlist, list):
            parts = [f"{name}.{part}" for part in fromlist or ()] if _is_ours(name) else []
            for one in filter(sys.modules.__contains__, [name, *parts]):
                importers.setdefault(one, importer)
        return module

    builtins.__import__ = noting
    from distroml.cli.main import run

    code = run(sys.argv[2:])
    ours = dict.fromkeys(filter(_is_ours, sys.modules), "(as a package, or by name)")
    Path(sys.argv[1]).write_text(json.dumps(ours | importers))
    return code


if __name__ == "__main__":
    sys.exit(main())
