"""Messages about the progress that a failure would lose, shared by scripts, nodes and the command line."""

from __future__ import annotations

NOT_IN_PLACE = "this script does not recover in place, and restarts after a failure"
NO_SNAPSHOTS = "this script takes no snapshots in memory"


def cost_text(loses: str, save_step: int | None, *, may_change_result: bool = False) -> str:
    """Describe what a failure would cost, as in ``the steps since the save of step 40``.

    The arguments come from the job's ``protection`` summary.
    """
    save = "the last save" if save_step is None else f"the save of step {save_step}"
    cost = f"the steps since {save}" if loses == "steps_since_save" else loses.replace("_", " ")
    return f"{cost}, and may change the result" if may_change_result else cost
