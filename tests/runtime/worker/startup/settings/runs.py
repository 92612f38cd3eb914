"""Jobs that continue others, on real workers."""

from __future__ import annotations

from typing import Any

import msgspec

from distroml.spec import InitFrom, JobSpec, convert_spec
from tests.runtime.training.strategies.harness import Kill, Played, play
from tests.runtime.worker.agent_stub import AgentStub

ADAPTERS = "tests.runtime.worker.startup.settings.adapters"


def with_fields(document: dict[str, Any], fields: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a specification's document with other values at these dotted paths."""
    for path, value in fields.items():
        name, _, rest = path.partition(".")
        inner = with_fields(document.get(name) or {}, {rest: value}) if rest else value
        document = document | {name: inner}
    return document


def changed(spec: JobSpec, fields: dict[str, Any]) -> JobSpec:
    return convert_spec(with_fields(msgspec.to_builtins(spec), fields))


def continued(agent: AgentStub, origin: Played, spec: JobSpec, *kills: Kill) -> Played:
    """Run a new job from the last checkpoint of ``origin``."""
    start = InitFrom(job=origin.ranks[0].plan.job_id)
    before, agent.job_id = agent.job_id, f"after-{start.job}"
    try:
        spec = msgspec.structs.replace(spec, init_from=start)
        return play(agent, spec, *kills, checkpoint=origin.checkpoint)
    finally:
        agent.job_id = before
