"""An adapter whose workers believe that they are on two hosts with a slow link."""

from __future__ import annotations

from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.communication.backends import shared_memory
from distroml.runtime.training.gradients import sum_choice
from distroml.runtime.training.step.dist import Dist


class TwoHosts(BuiltinAdapter):
    def set_up(self, dist: Dist) -> None:
        dist.group.host = "ab"[dist.rank // 2]
        shared_memory.NAME = f"host-{dist.group.host}"  # the other host's memory is not recognised
        sum_choice.TOLERANCE = float("inf")
