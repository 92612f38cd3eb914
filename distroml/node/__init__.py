"""The ``distroml-node`` program, which runs one node of a cluster.

``config`` loads its settings, ``composition`` builds its components, ``lifecycle`` starts and stops them, and
``process`` is the entry point. The HTTP layer is in ``http``, and training in ``runtime``.
"""

import sys
from collections.abc import Sequence


def main(argv: Sequence[str] | None = None) -> None:
    """Run ``distroml-node``.

    The import is deferred so that importing only the settings does not load the whole node.
    """
    if sys.platform == "win32":
        sys.exit(
            "distroml-node: a node does not run on Windows. Run it in WSL or in a Linux container (docs/install.md)."
        )
    from distroml.node import process

    process.main(argv)
