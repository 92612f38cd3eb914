"""``distroml.sweep``: one job for each set of parameters, a few at a time. A search is asked for each and told its value."""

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
"""How long a sweep sits out a cluster that does not respond."""
DEFAULT_METRIC: Final = "loss"


@dataclass(frozen=True)
class Trial:
    """One job of a sweep that has ended."""

    params: dict[str, Any]
    value: float
    """NaN if the trial failed."""
    job: Job[Any]
    error: Exception | None = None


@dataclass(frozen=True)
class Best:
    """The best trial of a sweep, and all of them in the order in which they were started."""

    params: dict[str, Any]
    value: float
    job: Job[Any]
    trials: Sequence[Trial] = field(repr=False)
    group: str = field(default="", repr=False)
    """What its jobs share, for ``distroml experiments --group``."""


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
    """Try parameters, each set in a job of its own, and wait for the best. Interrupting it cancels the jobs that run.

    >>> best = distroml.sweep(train, {"lr": [0.1, 0.01]}, at_once=4)
    >>> best.params, best.value

    Args:
        target: as for ``submit``. A function gets the parameters as keywords, a script as ``--name=value``.
        space: the values of each parameter; all combinations are tried. With a study also its distributions, or a function
            that makes parameters of the study's trial.
        at_once: how many jobs there are at a time.
        trials: how many there are at most; needed with a study.
        metric: what is compared: a key of what the function returns, or a metric of the job. Default: the number that the
            function returns, else ``loss``.
        best_is: default: the direction of the study, else ``min``.
        study: chooses the parameters; an Optuna study, or anything else with its ``ask`` and ``tell``.
        options: as for ``submit``.

    Raises:
        JobFailed: no trial had a value.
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
                self._wait_for_fewer_than(
                    at_once
                )  # before the study is asked, so that it knows the most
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
