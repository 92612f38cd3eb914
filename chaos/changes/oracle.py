"""The result that a chain must have: that of its script with ordinary checkpoint code under torchrun.

The script loads its weights, its optimizer's moments, its generator and its counters. It builds everything else anew,
and steps a new scheduler up to where training is. Each change takes effect at the step from which DistroML continued.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Sequence

from chaos.changes import composer
from chaos.changes.plans import Setting
from chaos.changes.records import Start
from chaos.changes.site import Site
from chaos.changes.starts import Launch
from chaos.files.records import Files
from chaos.files.site import look
from chaos.launcher.schedule import TORCHRUN


def stretches(starts: Sequence[Start]) -> list[tuple[Setting, int]]:
    """Return the settings whose steps are part of the result, each with the step before which it ends.

    A run's steps drop out from where a later run has repeated them.
    """
    trained = [start for start in starts if start.heard.steps and not start.setting.is_neighbor]
    found, until = [], trained[-1].setting.steps
    for start in reversed(trained):
        if start.heard.steps[0] < until:
            found.append((start.setting, until))
            until = start.heard.steps[0]
    return found[::-1]


def play(starts: Sequence[Start], site: Site, ending: threading.Event) -> Files | None:
    """Train the steps of a finished chain, and return the files that this leaves, or None if torchrun fails."""
    splits = json.dumps([split for _, split in sorted(starts[0].heard.splits.items())])
    for setting, until in stretches(starts):
        site.lay_out(setting)
        variables = {composer.UNTIL: str(until), composer.SPLITS: splits}
        if Launch(site, setting, None, ending).run(TORCHRUN, [], variables).code != 0:
            return None
    return look(site.projects)
