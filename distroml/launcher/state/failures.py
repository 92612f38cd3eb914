"""Pure decision on whether the state from which a run has failed may be the cause."""

from __future__ import annotations

from distroml.common.text.losses import kind_of
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.runtime.checkpoint.kept.lease import Failure
from distroml.runtime.script.inside.restore.rollback.kept.wire import Resumed


def judge(
    before: Failure | None, cause: str | None, error: str, step: int, resumed: Resumed
) -> Failure:
    """Return the record of a run that has failed, given that of the run before it.

    One error says nothing about the state, since most are bugs. The same one again, with the same code and at no later
    step, may come from the state. So the next run tries an older one, which costs only the steps between the two.
    """
    kind, is_unusable = kind_of(error), cause == CauseCode.STATE_UNUSABLE
    is_again = (
        before is not None
        and (before.error, before.code) == (kind, resumed.code)
        and step <= before.step
    )
    return Failure(
        error=kind,
        step=step,
        code=resumed.code,
        suspect_step=resumed.step if is_again or is_unusable else None,
        is_unusable=is_unusable,
    )
