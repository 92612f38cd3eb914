"""The group that a script gets knows every collective of the installed torch."""

import re

from torch.distributed import ProcessGroup

from distroml.runtime.script.inside.restore.replay.hooks.group import WaitingGroup

NO_COLLECTIVES = {"_end_coalescing", "reconfigure"}


def test_no_collective_reaches_torchs_backend_unnoticed() -> None:
    returning_work = {
        name
        for name in vars(ProcessGroup)
        if re.search(r"-> \S*Work\b", getattr(ProcessGroup, name).__doc__ or "")
    }
    assert "allreduce" in returning_work
    assert returning_work - NO_COLLECTIVES - set(vars(WaitingGroup)) == set()
