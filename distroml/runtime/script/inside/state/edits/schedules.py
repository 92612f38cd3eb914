"""The script's learning-rate schedulers, and how a continued run takes up a new schedule."""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Iterator, Sequence
from fractions import Fraction
from typing import Any, Final

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from distroml.runtime.script.inside.state.edits import settings
from distroml.runtime.script.inside.state.edits.settings import Path
from distroml.runtime.training.state.values.variables.kinds import info_of
from distroml.runtime.training.torch_compat import SCHEDULER_MILESTONES, SCHEDULER_PARTS

MAX_PREVIEW_STEPS: Final = 100_000
SAME_FACTOR, CLEARLY_CLOSER = 1e-9, 4
"""The difference below which two factors of a rate are equal, and how many times closer a stretched schedule must be."""
_POSITION: Final = "last_epoch"

noted: dict[Path, Any] = {}
"""The schedulers of this process whose rates depend only on their step, by the path of their settings."""


def note(path: Path, value: object) -> bool:
    """Note a scheduler and its settings, and return whether ``value`` is one, or wraps one as Accelerate does."""
    is_wrapper = info_of(type(value)).name.endswith("AcceleratedScheduler")
    scheduler = vars(value).get("scheduler") if is_wrapper else value
    if not issubclass(type(scheduler), LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
        return False
    if "optimizer" in vars(scheduler) and not any(scheduler is known for known in noted.values()):
        noted[path] = scheduler
        settings.note(path, _settings_of(scheduler))
    return True


class Schedule:
    """A scheduler as the script has made it. Create it before a state is loaded."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler, self.optimizer = scheduler, scheduler.optimizer
        self._made, self._first = _Moment(scheduler), _position(scheduler)

    @property
    def has_functions(self) -> bool:
        """Whether the rates come from the script's functions, whose changes no setting shows."""
        return any("lr_lambdas" in vars(part) for part in _parts(self._scheduler)) and not any(
            type(part).__name__ == "MultiplicativeLR" for part in _parts(self._scheduler)
        )

    @property
    def has_own_peaks(self) -> bool:
        """Whether the loaded schedule scales other rates than the script's, as after a resize that has kept them."""
        groups = zip(self._made.groups, self.optimizer.param_groups, strict=False)
        return any(bool(made.get("initial_lr") != now.get("initial_lr")) for made, now in groups)

    def renew(self, stretch: Fraction | int = 1) -> bool:
        """Replace the loaded schedule with the script's, stepped ``stretch`` times as often. Return whether that was possible."""
        loaded, count = _Moment(self._scheduler), _position(self._scheduler) - self._first
        rates = [group["lr"] for group in self.optimizer.param_groups]
        if count < 0 or len(rates) != len(self._made.groups) or {*map(type, rates)} - {float, int}:
            return False
        try:
            self._made.go_back()
            self._step(round(count * stretch))
        except Exception:  # the new schedule may end before this step
            loaded.go_back()
            return False
        for group, made, old in zip(self.optimizer.param_groups, self._made.groups, loaded.groups, strict=True):  # fmt: skip
            group.update({key: old[key] for key in old if not _is_scheduled(key, made, group)})
        return True

    def stretch_among(self, stretches: Sequence[Fraction]) -> Fraction | int:
        """Return the stretch with which the script's schedule goes on from the loaded rate, or 1 unless one clearly does.

        Functions hide their length, which may follow the number of ranks. Only their rates show it.
        """
        loaded, wanted = _Moment(self._scheduler), self._factor()

        def error(stretch: Fraction | int) -> float:
            found = abs(self._factor() - wanted) if self.renew(stretch) else math.inf
            loaded.go_back()
            return found

        if (unstretched := error(1)) <= SAME_FACTOR:
            return 1
        best = min(stretches, key=error)
        return best if error(best) < unstretched / CLEARLY_CLOSER else 1

    def _factor(self) -> float:
        group = self.optimizer.param_groups[0]
        return float(group["lr"]) / (float(group.get("initial_lr", 1)) or 1)

    def preview(self) -> list[tuple[int, float]]:
        """Return the first group's rate by the scheduler's step: now, at the last change that is in sight, and halfway."""
        scheduler, group = self._scheduler, self.optimizer.param_groups[0]
        position, rates = _position(scheduler), [float(group["lr"])]
        end = vars(scheduler).get("T_max") or vars(scheduler).get("total_steps", 1) - 1
        moment = _Moment(scheduler)
        try:
            for _ in range(
                min(end - position if end > position else 3 * position, MAX_PREVIEW_STEPS)
            ):
                self._step(1)
                rates.append(float(group["lr"]))
        except Exception:  # the schedule may end earlier
            pass
        finally:
            moment.go_back()
        last = max((at for at in range(1, len(rates)) if rates[at] != rates[at - 1]), default=0)
        return [(position + at, rates[at]) for at in sorted({0, last // 2, last})]

    def _step(self, count: int) -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # that no optimizer step has come before
            for _ in range(count):
                self._scheduler.step()


class _Moment:
    """The attributes of a scheduler, and the options of its optimizer's groups."""

    def __init__(self, scheduler: Any) -> None:
        self._optimizer = scheduler.optimizer
        self._attributes = [(part, _copied(vars(part))) for part in _parts(scheduler)]
        self.groups = [_copied(group) for group in self._optimizer.param_groups]

    def go_back(self) -> None:
        for part, attributes in self._attributes:
            vars(part).update(_copied(attributes))
        for group, options in zip(self._optimizer.param_groups, self.groups, strict=True):
            for key, value in options.items():
                if key == "lr" and hasattr(group[key], "fill_"):  # a CUDA graph may read it
                    group[key].fill_(value)
                elif key != "params":
                    group[key] = value


def _copied(values: dict[str, Any]) -> dict[str, Any]:
    copies = {key: copy.copy(value) for key, value in values.items() if type(value) is list}
    rate = {"lr": float(values["lr"])} if hasattr(values.get("lr"), "fill_") else {}
    return values | copies | rate


def _is_scheduled(key: str, made: dict[str, Any], now: dict[str, Any]) -> bool:
    """Return whether an option of a group belongs to the schedule, as the momentum of a cyclic one does."""
    is_cycled = key in ("momentum", "betas") and "max_momentum" in made
    return key in now and (is_cycled or key == "params" or key.endswith(("lr", "_momentum")))


def _parts(scheduler: Any) -> Iterator[Any]:
    yield scheduler
    for part in vars(scheduler).get(SCHEDULER_PARTS, ()):
        yield from _parts(part)


def _position(scheduler: Any) -> int:
    return int(next((vars(part)[_POSITION] for part in _parts(scheduler) if _POSITION in vars(part)), 0))  # fmt: skip


def _settings_of(scheduler: Any) -> dict[Any, Any]:
    """Return the attributes that describe a schedule, as opposed to the place in it."""
    attributes = vars(scheduler)
    own = {
        key: sorted(value.elements()) if hasattr(value, "elements") else value
        for key, value in attributes.items()
        if key == SCHEDULER_MILESTONES or not (key.startswith("_") or key == _POSITION)
    }
    return own | dict(enumerate(map(_settings_of, attributes.get(SCHEDULER_PARTS, ()))))
