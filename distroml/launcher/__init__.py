"""``distroml-run``, the drop-in for ``torchrun``: it starts a private node, and runs one job on it."""

import sys
from collections.abc import Sequence


def main(argv: Sequence[str] | None = None) -> None:
    """Run ``distroml-run`` and exit. The implementation is imported late because it requires Linux."""
    if sys.platform != "linux":
        sys.exit(
            "distroml-run: ranks need Linux. Use torchrun here, or a Linux container (docs/install.md)."
        )
    from distroml.launcher import command

    sys.exit(command.main(sys.argv[1:] if argv is None else argv))
