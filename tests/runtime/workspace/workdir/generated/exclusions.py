"""The named rules by which a wrong end is not held against the product. Pure.

Only a state that the directory really had is ever excused. The rules go by the times that the script recorded, not by those
of its recipe: on a loaded machine any script may pause anywhere.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from distroml.runtime.workspace.workdir.detection import pauses
from tests.runtime.workspace.workdir.generated.running import Event

WITHOUT_SIGNS = "a pause in a save, before any step or saved()"
"""Nothing but pauses tells the saves of such a script apart, and this one looked like the end of a save."""


def rule_for(since_s: float, until_s: float, signs: Sequence[Event]) -> str:
    """For a restored state in which no file of a save changed for this time; empty: none applies.

    Args:
        signs: the steps and declarations of the run that had this state.
    """
    has_signs = any(one.at_s < until_s for one in signs)
    return (
        WITHOUT_SIGNS
        if not has_signs and pauses.MIN_PAUSE_S <= until_s - since_s < math.inf
        else ""
    )
