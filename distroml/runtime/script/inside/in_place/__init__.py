"""Recovery in place (``--in-place``): surviving ranks wait while a replacement process (*newcomer*) catches up.

This package runs in the script's process. Framework integrations call ``steps``, and torch calls ``hooks``. Both lead
to the ``session``, which has a ``member`` for its generations, a ``loop`` for its steps and a ``channel`` for each
process group. In names, a *top* is a step boundary: the top of the training loop. See README.md for the design.
"""

from __future__ import annotations


def install() -> None:
    """Patch torch now, and each supported framework when the script imports it. Nothing is connected yet.

    Raises:
        DistroMLError: a required name is missing from this version of torch; nothing was changed.
    """
    # Imported lazily, because parts of this package are imported without torch.
    from distroml.runtime.script.inside.in_place.hooks import installing

    installing.install()
