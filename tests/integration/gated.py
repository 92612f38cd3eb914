"""An adapter whose ranks wait between two steps, with any strategy, once they have done as many as the file ``$GATE`` says."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.step.dist import Dist

LOOK_S = 0.05
_begin_step = Dist.begin_step


class Gated(BuiltinAdapter):
    """Trains the model and the dataset that the specification names."""

    def set_up(self, dist: Dist) -> None:
        super().set_up(dist)
        group, gate = dist.group, Path(os.environ["GATE"])

        def gated(stepping: Dist, state: Any, *arguments: Any, **options: Any) -> Any:
            while state.step >= int(gate.read_text() or 0):  # empty while it is written
                group.check()
                time.sleep(LOOK_S)
            return _begin_step(stepping, state, *arguments, **options)

        # On the class, since some strategies take their steps with a ``Dist`` of their own.
        Dist.begin_step = gated  # type: ignore[assignment, method-assign]
