"""Jobs under each strategy, and runs of them in which a rank errs."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from distroml.model.jobs.health import Anomaly
from distroml.model.jobs.incidents import FailureKind
from distroml.spec import JobSpec
from distroml.spec.strategies import DECOUPLED
from tests.runtime.training.strategies.harness import BUILTIN, Kill, Played, job, play
from tests.runtime.worker.agent_stub import AgentStub

SLEEP_S = 0.05
SMALL: dict[str, Any] = {"steps": 6, "model_options": {"hidden": 64, "layers": 3}}
STRATEGIES: dict[str, tuple[str, int, dict[str, Any]]] = {
    "data_parallel": ("data_parallel", 3, {}),
    "zero": ("zero", 3, {}),
    "fsdp": ("fsdp", 3, {}),
    "bf16": ("data_parallel", 3, {"compression": {"method": "bf16"}}),
    "powersgd": ("data_parallel", 3, {"compression": {"method": "powersgd"}}),
    "topk": ("data_parallel", 3, {"compression": {"method": "topk", "copy_every_n_steps": 1}}),
    "gather_after_update": ("zero", 3, {"distributed": {"gather_after_update": True}}),
    "pipeline": ("pipeline", 3, {"hyperparameters": {"accumulate": 2}}),
    "tensor": ("tensor", 3, {}),
    "hybrid": ("hybrid", 4, {"distributed": {"mesh": {"replica": 2, "pipeline": 2}}}),
    "local_sgd": ("local_sgd", 3, {"distributed": {"sync_every_n_steps": 2}}),
    "diloco": ("diloco", 3, {"distributed": {"sync_every_n_steps": 2}}),
    "parameter_server": ("parameter_server", 3, {"distributed": {"max_staleness": 1}}),
}
IN_STEP = tuple(name for name in STRATEGIES if name not in DECOUPLED)


def job_under(name: str, **fields: Any) -> JobSpec:
    strategy, workers, own = STRATEGIES[name]
    return job(strategy, workers, **SMALL | own | fields)


@dataclass(frozen=True)
class Fault:
    """In a linear layer of a rank; with JAX and Keras, in its gradients."""

    does: str
    """nan, flip, sleep or die."""
    rank: int
    steps: Sequence[int] = (3,)
    """Counted from 1."""
    is_backward: bool = False
    is_lasting: bool = False
    """False: it strikes once in the run."""
    after_skip: bool = False
    """True: only once the step before is known to be skipped."""


@dataclass
class Disturbed:
    played: Played
    trials: list[dict[str, Any]]
    """With ``only_trials``: of each shard in each step."""


def disturbed(
    agent: AgentStub,
    spec: JobSpec,
    *events: Fault | Kill,
    only_trials: bool = False,
    nodes: str = "",
    sleep_s: float = SLEEP_S,
) -> Disturbed:
    """``play`` with faults, all of which must strike.

    Args:
        only_trials: in place of the job's checks, each step has a trial that decides nothing.
    """
    environment = agent.env
    faults = [one for one in events if isinstance(one, Fault)]
    with tempfile.TemporaryDirectory() as directory:
        told = {
            "entrypoint": spec.entrypoint or BUILTIN,
            "directory": directory,
            "faults": [asdict(one) | {"steps": list(one.steps)} for one in faults],
            "only_trials": only_trials,
            "sleep_s": sleep_s,
        }
        agent.env = environment | {"FAULTY": json.dumps(told)}
        try:
            spec = replace(spec, entrypoint=f"{__package__}.faulty_adapter:Adapter")
            played = play(agent, spec, *(e for e in events if isinstance(e, Kill)), nodes=nodes)
        finally:
            agent.env = environment
        assert len(list(Path(directory).glob("struck-*"))) == len(faults)
        lines = Path(directory, "trials").read_text().splitlines() if only_trials else []
    return Disturbed(played, list(map(json.loads, lines)))


def anomalies(played: Played) -> list[Anomaly]:
    told = {one.key: one for rank in played.ranks for one in rank.anomalies}
    return [told[key] for key in sorted(told)]


def found(played: Played) -> list[tuple[FailureKind, int, list[int]]]:
    return [(one.kind, one.step, [who.rank for who in one.suspects]) for one in anomalies(played)]
