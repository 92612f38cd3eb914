"""A worker's position in training, and its conversion to ``Progress`` frames."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.script_facts import ScriptFact, SpareFact
from distroml.model.reports import Marks, Standby, StepTiming, WorkerPhase
from distroml.runtime.control.messages import FromWorker, MetricRecord, Progress, encode_frame


class Position(NamedTuple):
    """Step and phase of a worker."""

    generation: int
    phase: WorkerPhase
    step: int
    epoch: int
    total_steps: int | None = None
    timing: StepTiming | None = None
    evaluating: bool = False
    program_pid: int | None = None
    """Process id of the script that the worker runs."""
    signs_of_life: int = 0
    standby: Standby | None = None
    gpu: str = ""
    """The UUID of the GPU that the worker has claimed."""
    not_finite_step: int | None = None
    script: ScriptFact | None = None
    state_risk: Obstacle | None = None
    spare: SpareFact | None = None
    is_calm: bool = False


def frames_of(message: FromWorker) -> bytes:
    """Serialize a message, splitting a ``Progress`` with too many metrics into several frames.

    Raises:
        ValueError: the message is too large and cannot be split.
    """
    try:
        return encode_frame(message)
    except ValueError:
        if not isinstance(message, Progress) or len(message.metrics) <= 1:
            raise
    half = len(message.metrics) // 2
    first = msgspec.structs.replace(message, metrics=message.metrics[:half])
    rest = msgspec.structs.replace(message, metrics=message.metrics[half:])
    return frames_of(first) + frames_of(rest)


def progress_of(
    position: Position,
    *,
    marks: Marks | None = None,
    metrics: tuple[MetricRecord, ...] = (),
    waiting_s: float = 0.0,
    data_wait: tuple[float, str] = (0.0, ""),
) -> Progress:
    return Progress(
        generation=position.generation,
        phase=position.phase,
        step=position.step,
        epoch=position.epoch,
        total_steps=position.total_steps,
        timing=position.timing,
        metrics=metrics,
        marks=marks,
        waiting_s=round(waiting_s, 3),
        evaluating=position.evaluating,
        program_pid=position.program_pid,
        signs_of_life=position.signs_of_life,
        not_finite_step=position.not_finite_step,
        standby=position.standby,
        gpu=position.gpu,
        script=position.script,
        state_risk=position.state_risk,
        spare=position.spare,
        is_calm=position.is_calm,
        data_waiting_s=round(data_wait[0], 3),
        data_problem=data_wait[1],
    )
