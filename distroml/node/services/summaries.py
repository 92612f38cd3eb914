"""The summaries of a large ``distroml-run``'s job, which voters derive and learners are sent in place of all reports."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from distroml.common.decoders import MsgpackDecoder
from distroml.consensus.state import ClusterState
from distroml.errors import UNDECODABLE
from distroml.http.services import JobSummary
from distroml.http.views.briefs import summary_of
from distroml.http.views.jobs import facts_of
from distroml.runtime.coordinator.monitoring.observations import Observations
from distroml.runtime.coordinator.monitoring.report_frames import Summary, frame_of
from distroml.runtime.history.newest import Newest

AGE_S: Final = 0.5
PAUSE_PER_SUMMARY: Final = 10.0
"""The further age that a summary may reach, as a multiple of the time that it took to derive."""

_decoder: Final = MsgpackDecoder(dict[str, JobSummary])


class Summaries:
    """The summaries of the active jobs, as one node knows them.

    Args:
        newest: returns the newest metrics of a job that this node has in memory.
        waiting: returns why each waiting job waits.
    """

    def __init__(
        self,
        *,
        state: Callable[[], ClusterState],
        observations: Observations,
        newest: Callable[[str], Newest],
        waiting: Callable[[], Mapping[str, str]],
        monotonic: Callable[[], float],
    ) -> None:
        self._state, self._observations = state, observations
        self._newest, self._waiting, self._monotonic = newest, waiting, monotonic
        self.received: Mapping[str, JobSummary] = {}
        """The last summaries from a voter, by job id."""
        self._derived: dict[str, JobSummary] = {}
        self._frame = b""
        self._due_s = float("-inf")

    def derived(self) -> Mapping[str, JobSummary]:
        """Return recent summaries from this node's own reports, which are complete on a voter."""
        if (began_s := self._monotonic()) >= self._due_s:
            facts, waiting = facts_of(self._observations.view()), self._waiting()
            self._derived = {
                job.job_id: summary_of(
                    job, facts, self._newest(job.job_id), waiting.get(job.job_id, ""), time.time()
                )
                for job in self._state().active_jobs()
            }
            self._frame = frame_of(Summary(msgspec.msgpack.encode(self._derived)))
            self._due_s = began_s + AGE_S + PAUSE_PER_SUMMARY * (self._monotonic() - began_s)
        return self._derived

    def frame(self) -> bytes | None:
        """Return the frame that a learner is sent, or None if no job is active."""
        return self._frame if self.derived() else None

    def take(self, summary: Summary) -> None:
        """Store what a voter has sent."""
        try:
            self.received = _decoder.decode(summary.data)
        except UNDECODABLE:
            self._observations.refused += 1
