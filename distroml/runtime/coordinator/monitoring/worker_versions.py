"""Placeholder workers that stop older leaders from using slots that they would misjudge. Pure.

Leaders of the first version do not know about worker versions. To keep them from mixing versions, upgraded
nodes report their slots as taken by placeholder workers for as long as first-version nodes with slots exist.
Newer leaders ignore the placeholders. A node that cannot start workers does the same, since older
leaders do not know ``NodeReport.unfit``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.model import GONE, levels
from distroml.model.reports import NodeReport, WorkerFact, WorkerPhase
from distroml.runtime.control.protocol import FIRST_PROTOCOL

RESERVED: Final = "slots-of-upgraded-nodes"
"""The job id of placeholder workers in a report."""
UNFIT: Final = "no-worker-can-start"
"""The placeholder job id of unfit nodes; second-version leaders ignore only ``RESERVED``."""
_ONLY_ADAPTERS: Final = "until the upgrade is finished, a node needs torch: "


def must_reserve(
    node: str, state: ClusterState, report_of: Callable[[str], NodeReport | None]
) -> bool:
    """Return whether a first-version leader could mix this node's workers with older nodes' workers."""
    if state.level > levels.FIRST:
        return False
    others = (peer for peer in state.nodes.values() if peer.name != node and peer.slots > 0)
    return any(_is_first(report_of(peer.name)) for peer in others if peer.status not in GONE)


def _is_first(report: NodeReport | None) -> bool:
    return report is None or report.worker_protocol == FIRST_PROTOCOL


def for_others(report: NodeReport, *, upgrading: bool, level: int = levels.NEWEST) -> NodeReport:
    """Return the report to send, with placeholder workers that hide unusable slots from older leaders.

    Args:
        upgrading: the result of ``must_reserve``.
        level: the cluster's level. While an older leader could assign it adapters, a node without
            torch reports itself as unfit.
    """
    only_adapters = report.slots and report.unfit_for_adapters and not report.unfit
    if only_adapters and level < levels.Feature.NODES_WITHOUT_TORCH:
        report = replace(report, unfit=_ONLY_ADAPTERS + report.unfit_for_adapters)
    if report.unfit:
        return _taken(report, UNFIT)
    return _taken(report, RESERVED) if upgrading else report


def _taken(report: NodeReport, by: str) -> NodeReport:
    taken = tuple(
        WorkerFact(job_id=by, run_id=by, generation=0, rank=rank, phase=WorkerPhase.SPARE)
        for rank in range(report.slots)
    )
    return replace(report, workers=(*report.workers, *taken))


def unreserved(report: NodeReport) -> NodeReport:
    """Return a received report without the placeholders that ``for_others`` added."""
    if not report.workers or report.workers[-1].job_id not in (RESERVED, UNFIT):
        return report
    real = (fact for fact in report.workers if fact.job_id not in (RESERVED, UNFIT))
    unfit = "" if report.unfit.startswith(_ONLY_ADAPTERS) else report.unfit
    return replace(report, workers=tuple(real), unfit=unfit)
