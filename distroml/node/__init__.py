"""One node: its settings (``config``), its parts (``composition``), their start and stop (``lifecycle``), and its ``process``.

The HTTP layer belongs to ``http``, and training to ``runtime``.
"""

from collections.abc import Sequence


def main(argv: Sequence[str] | None = None) -> None:
    """``distroml-node``. The import is late so that reading settings does not load a whole node."""
    from distroml.node import process

    process.main(argv)
