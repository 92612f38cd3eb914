"""The named rules by which a wrong end is not held against the product. Pure.

Only a state that the directory really had is ever excused. The rules go by the times that the script recorded, not by those
of its recipe: on a loaded machine any script may pause anywhere.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from distroml.runtime.folder import pauses, saves
from tests.runtime.folder.generated.running import Event

WITHOUT_SIGNS = "a pause in a save, before any step or saved()"
"""Nothing but pauses tells the saves of such a script apart, and this one looked like the end of a save."""
LIKE_A_LAST_SAVE = "a long pause in a save, between two steps"
"""It looked like a whole save before an evaluation or an upload, which has to survive its node too."""


def rule_for(since_s: float, until_s: float, signs: Sequence[Event]) -> str:
    """For a restored state in which no file of a save changed for this time; empty: none applies.

    Args:
        signs: the steps and declarations of the run that had this state.
    """
    pause_s = until_s - since_s
    before = [one for one in signs if one.at_s < until_s]
    if math.isinf(pause_s) or any(one.kind == "saved" for one in before):
        return ""
    if not before:
        return WITHOUT_SIGNS if pause_s >= pauses.RESTLESS_S else ""
    has_stepped = before[-1].at_s > since_s
    return LIKE_A_LAST_SAVE if pause_s >= saves.QUIET_S and not has_stepped else ""
