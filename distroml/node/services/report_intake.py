"""Hands each frame of the report channel to the parts of a node that need it."""

from __future__ import annotations

from collections.abc import Callable, Set

from msgspec import Struct

from distroml.model.reports import NodeReport
from distroml.node.services.report_demand import ReportDemand
from distroml.node.services.summaries import Summaries
from distroml.runtime.coordinator.monitoring.observations import Observations
from distroml.runtime.coordinator.monitoring.report_frames import Keys, Summary, content_of
from distroml.runtime.coordinator.monitoring.report_relay import ReportRelay


class ReportIntake(Struct, frozen=True, kw_only=True):
    """The receivers of reports, rendezvous keys and summaries."""

    voters: Set[str]
    observations: Observations
    relay: ReportRelay
    demand: ReportDemand
    summaries: Summaries
    share_keys: Callable[[str, int, dict[str, bytes]], None]
    """Called with a run's id, a generation and some of its keys."""
    took: Callable[[NodeReport], None]
    """Called with each new report of another node."""
    has_news: Callable[[], None]
    """Called if a decision may be needed."""

    def on_frame(self, peer: str, frame: bytes) -> None:
        match content_of(frame):
            case bytes() as body:
                self._take_reports(peer, body)
            case Keys() as keys if peer in self.voters:
                self.share_keys(keys.run_id, keys.generation, keys.keys)
            case Summary() as summary if peer in self.voters:
                self.summaries.take(summary)
            case _:
                self.observations.refused += 1

    def _take_reports(self, peer: str, body: bytes) -> None:
        received = self.observations.receive(peer, body)
        for report in received.reports:
            if report.node == peer:
                self.relay.take(report, body)
            self.took(report)
        if received.news:
            self.demand.on_reports()
            self.has_news()
