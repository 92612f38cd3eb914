"""Chooses the verdict on an incident."""

from __future__ import annotations

import re

from msgspec.structs import replace

from distroml.model import Incident, Job
from distroml.model.jobs.accounting.timelines import nodes_in
from distroml.model.jobs.evidence.sentences import with_code
from distroml.model.nodes.names import in_users_words
from distroml.runtime.inspection.packing import unpacked_cause
from distroml.runtime.inspection.verdicts import hangs, hosts, warnings
from distroml.runtime.inspection.verdicts.ends import choosing as ends
from distroml.runtime.inspection.verdicts.verdict import Setting, Verdict, VerdictKind

_EXPLAINERS = (warnings.explain, hosts.explain, hangs.explain, ends.explain)
"""The functions that may have a verdict on an incident. The first that has one counts."""
_NO_SPARE = re.compile(r"\(([^()]*no spare to replace it)\)")
"""The coordinator's remark on a faulty GPU, beside which a rank may fail with any error."""


def verdict_on(job: Job, incident: Incident, launcher_host: str = "") -> Verdict:
    """Return the verdict on one of a job's incidents. ``launcher_host`` is as in ``Setting``."""
    cause = incident.cause
    nodes = nodes_in(job.timeline, incident.generation) if job.timeline else {}
    if cause.rank is not None and cause.node is not None:
        nodes[cause.rank] = cause.node
    return explain(incident, Setting(spec=job.spec, nodes=nodes, launcher_host=launcher_host))


def explain(incident: Incident, setting: Setting) -> Verdict:
    """Return the verdict on an incident. If no evidence says more, it restates the incident's reason."""
    incident = replace(incident, cause=with_code(unpacked_cause(incident.cause)))
    verdicts = (explainer(incident, setting) for explainer in _EXPLAINERS)
    verdict = next(filter(None, verdicts), None) or hosts.restated(incident, setting)
    if verdict.kind is not VerdictKind.OTHER and (lack := _NO_SPARE.search(incident.reason)):
        remark = in_users_words(lack[1], setting.launcher_host)
        verdict = replace(
            verdict, evidence=(f"{remark[0].upper()}{remark[1:]}.", *verdict.evidence)
        )
    if node := incident.cause.exchanged:
        remark = f"A spare is tried in the place of host {setting.host(node)}."
        verdict = replace(verdict, evidence=(remark, *verdict.evidence))
    clues = incident.cause.clues
    if clues is None or verdict.echoes or not (verdict.ranks or verdict.hosts):
        return verdict
    return replace(verdict, echoes=tuple(sorted({*clues.echoes} - {*verdict.ranks})))
