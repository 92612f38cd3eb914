"""``distroml submit --in-place``: survivors wait in their collectives while a new process catches up. It runs in the script's process.

``steps`` is what the support of a framework calls, and ``hooks`` what torch calls. Both lead to the ``session``, which has a
``member`` for its generations, a ``loop`` for its steps and a ``channel`` for each group. See docs/architecture/in-place.md.
"""

from __future__ import annotations


def install() -> None:
    """Prepare torch, and each supported framework once the script imports it. Nothing is connected yet.

    Raises:
        DistroMLError: this torch lacks a name; nothing was changed.
    """
    # Not at the top: parts of this package are imported without torch.
    from distroml.runtime.script.in_place.hooks import installing

    installing.install()
