"""One node: its settings (``config``), its parts (``composition``), their start and stop (``lifecycle``), and its ``process``.

The HTTP layer belongs to ``http``, and training to ``runtime``.
"""

import sys
from collections.abc import Sequence


def main(argv: Sequence[str] | None = None) -> None:
    """``distroml-node``. The import is late so that reading settings does not load a whole node."""
    if sys.platform == "win32":
        sys.exit(
            "distroml-node: a node does not run on Windows. Run it in WSL or in a Linux container (docs/guides/laptops.md)."
        )
    from distroml.node import process

    process.main(argv)
