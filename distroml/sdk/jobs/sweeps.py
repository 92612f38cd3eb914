"""``distroml.sweep``: hyperparameter search with one job per trial."""

from __future__ import annotations

import contextlib
import itertools
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from distroml.errors import DistroMLError, FilesAway, InvalidSpec, NotFound, Unavailable
from distroml.sdk.jobs.job import Job, JobFailed
from distroml.sdk.jobs.searches import Proposal, Space, Study, direction, proposals
from distroml.sdk.jobs.submitting import Script, Template

POLL_S: Final = 0.25
MAX_OUTAGE_S: Final = 600.0
"""How long a sweep tolerates an unresponsive cluster before it fails."""
DEFAULT_METRIC: Final = "loss"


@dataclass(frozen=True)
class Trial:
    """The parameters and outcome of one finished job of a sweep."""

    params: dict[str, Any]
    value: float
    """The value that the sweep compares, or NaN if the trial failed."""
    job: Job[Any]
    error: Exception | None = None


@dataclass(frozen=True)
class Best:
    """The result of a sweep: its best trial, and all trials in the order in which they started."""

    params: dict[str, Any]
    value: float
    job: Job[Any]
    trials: Sequence[Trial] = field(repr=False)
    group: str = field(default="", repr=False)
    """The group of the sweep's jobs, for ``distroml experiments --group``."""


def sweep(
    target: Script | Callable[..., Any],
    space: Space,
    /,
    *args: Any,
    at_once: int = 1,
    trials: int | None = None,
    metric: str | None = None,
    best_is: Literal["min", "max"] | None = None,
    study: Study | None = None,
    **options: Any,
) -> Best:
    """Run a hyperparameter sweep with one job per trial, wait for all trials, and return the best.

    Interrupting the call cancels the running jobs.

    >>> best = distroml.sweep(train, {"lr": [0.1, 0.01]}, at_once=4)
    >>> best.params, best.value

    Args:
        target: a script or function as for ``submit``. A function gets the parameters as keywords, a script as
            ``--name=value``.
        space: the values of each parameter. Without a study, all combinations are tried. With a study, it may also hold
            distributions, or be a function that returns the parameters for one of the study's trials.
        at_once: the maximum number of concurrent jobs.
        trials: the maximum number of trials. Required with a study.
        metric: the value to compare, either a key of the function's result or a metric of the job. Defaults to the
            number that the function returns, or else to ``loss``.
        best_is: whether the lowest or highest value is best. Defaults to the study's direction, or else to ``min``.
        study: the optimizer that chooses the parameters, such as an Optuna study or any object with the same ``ask``
            and ``tell``.
        options: the options of ``submit``.

    Raises:
        JobFailed: no trial produced a value.
    """
    for name, count in (("at_once", at_once), ("trials", 1 if trials is None else trials)):
        if not isinstance(count, int) or count < 1:
            raise InvalidSpec(
                f"{name} must be an integer of at least 1, not {count!r}.", field=name
            )
    if study is not None and trials is None:
        raise InvalidSpec(
            "A study never runs out of parameters; specify how many to try with trials=.",
            field="trials",
        )
    choose = max if direction(study, best_is) == "max" else min
    wanted = itertools.islice(proposals(space, study), trials)
    template = Template(target, args, options)
    ended = _Sweep(template, metric).run(wanted, at_once)
    valued = [trial for trial in ended if not math.isnan(trial.value)]
    if not valued:
        raise JobFailed(f"No trial has a value. The first: {_described(ended[0])}") from ended[
            0
        ].error
    best = choose(valued, key=lambda trial: trial.value)
    return Best(best.params, best.value, best.job, ended, template.group)


class _Sweep:
    def __init__(self, template: Template, metric: str | None) -> None:
        self._template = template
        self._metric = metric
        self._running: dict[int, tuple[Proposal, Job[Any]]] = {}
        self._ended: dict[int, Trial] = {}
        self._answered_s = time.monotonic()

    def run(self, wanted: Iterator[Proposal], at_once: int) -> list[Trial]:
        try:
            for number, proposal in enumerate(wanted):
                self._start(number, proposal)
                # Wait before the next proposal, so that the study has the latest results.
                self._wait_for_fewer_than(at_once)
            self._wait_for_fewer_than(1)
        finally:
            self._abandon()
        return [self._ended[number] for number in sorted(self._ended)]

    def _start(self, number: int, proposal: Proposal) -> None:
        try:
            self._running[number] = (proposal, self._template.submit(proposal.params, number))
        except BaseException:
            proposal.tell(math.nan)
            raise

    def _wait_for_fewer_than(self, count: int) -> None:
        while len(self._running) >= count:
            time.sleep(POLL_S)
            try:
                self._collect()
                self._answered_s = time.monotonic()
            except (Unavailable, FilesAway):
                if time.monotonic() - self._answered_s > MAX_OUTAGE_S:
                    raise

    def _collect(self) -> None:
        for number, (proposal, job) in list(self._running.items()):
            if job.done():
                trial = self._ended[number] = _trial(proposal.params, job, self._metric)
                del self._running[number]
                proposal.tell(trial.value)
                self._template.tell(f"Trial {number}: {_described(trial)}")

    def _abandon(self) -> None:
        for _, job in self._running.values():
            try:
                job.cancel()
            except DistroMLError:
                self._template.tell(
                    f"A trial may still run; end it with 'distroml cancel {job.id}'."
                )
        for proposal, _ in self._running.values():
            proposal.tell(math.nan)


def _trial(params: dict[str, Any], job: Job[Any], metric: str | None) -> Trial:
    try:
        return Trial(params, _value(job, metric), job)
    except (Unavailable, FilesAway):
        raise
    except Exception as error:  # whatever the function raised fails its trial only
        return Trial(params, math.nan, job, error)


def _value(job: Job[Any], metric: str | None) -> float:
    result = job.result()
    if metric is None:
        with contextlib.suppress(TypeError, ValueError):
            return float(result)
    name = metric or DEFAULT_METRIC
    values = result if isinstance(result, Mapping) else {}
    if name not in values:
        values = {**job.metrics(), **values}
    if name not in values:
        raise NotFound(
            f"There is no {name!r} to compare. Return a number, report one with distroml.log, or choose with metric= among: "
            f"{', '.join(map(str, values)) or 'none'}."
        )
    return float(values[name])


def _described(trial: Trial) -> str:
    params = ", ".join(f"{name}={value!r}" for name, value in trial.params.items())
    if trial.error is None:
        return f"{params} gave {trial.value:.6g} (job {trial.job.id})"
    first_line = str(trial.error).partition("\n")[0]
    return f"{params} failed (job {trial.job.id}): {type(trial.error).__name__}: {first_line}"
