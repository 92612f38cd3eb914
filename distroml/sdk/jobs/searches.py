"""Sources of a sweep's parameters: a grid, or a study with ``ask`` and ``tell``.

Optuna's studies have this interface, but Optuna is not imported.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, Protocol

from distroml.errors import InvalidSpec

Space = Mapping[str, Any] | Callable[[Any], Mapping[str, Any]]


class Study(Protocol):
    """The ask-and-tell interface that a sweep requires of a hyperparameter optimizer."""

    @property
    def ask(self) -> Callable[..., Any]:
        """Return a new trial. If the space has distributions, they are passed by name as the only
        argument."""

    def tell(self, trial: Any, value: float, /) -> object:
        """Record the value of a trial, which is NaN if the trial failed."""


class Proposal(NamedTuple):
    """Parameters to try, and the callback for their result."""

    params: dict[str, Any]
    tell: Callable[[float], None] = lambda _: None


def proposals(space: Space, study: Study | None) -> Iterator[Proposal]:
    """Return an iterator over the parameters of successive trials. A study is queried lazily, one trial at a time.

    Raises:
        InvalidSpec: the space is invalid, or needs a study.
    """
    if study is not None and callable(space):
        return _asked(study, study.ask, space)
    if not isinstance(space, Mapping) or not space:
        raise InvalidSpec(
            "A sweep needs values to try, such as {'lr': [0.1, 0.01]}, or a study and a function of its trial."
        )
    choices = {name: list(values) for name, values in space.items() if _is_list(values)}
    for name, values in space.items():
        is_distribution = (
            study is not None and name not in choices and not isinstance(values, str | int | float)
        )
        if not choices.get(name) and not is_distribution:
            raise InvalidSpec(
                f"{name} needs a list of values to try, or a distribution and study=; not {values!r}.",
                field=name,
            )
    if study is None:
        return (
            Proposal(dict(zip(choices, values, strict=True)))
            for values in itertools.product(*choices.values())
        )
    distributions = {name: values for name, values in space.items() if name not in choices}

    def params_of(trial: Any) -> dict[str, Any]:
        return {
            name: trial.suggest_categorical(name, choices[name])
            if name in choices
            else trial.params[name]
            for name in space
        }

    return _asked(
        study,
        functools.partial(study.ask, distributions) if distributions else study.ask,
        params_of,
    )


def direction(study: Study | None, best_is: str | None) -> str:
    """Return whether a sweep minimizes (``min``) or maximizes (``max``), according to the study or ``best_is``.

    Raises:
        InvalidSpec: ``best_is`` is invalid or contradicts the study, or the study has several objectives.
    """
    if best_is not in (None, "min", "max"):
        raise InvalidSpec(f"best_is must be 'min' or 'max', not {best_is!r}.", field="best_is")
    directions = [
        "max" if goal.name == "MAXIMIZE" else "min" for goal in getattr(study, "directions", ())
    ]
    if len(directions) > 1:
        raise InvalidSpec(
            "A sweep compares one value; give it a study with one direction.", field="study"
        )
    if directions and best_is not in (None, *directions):
        raise InvalidSpec(
            f"best_is is {best_is!r}, but the study optimizes for the {directions[0]}; leave it out.",
            field="best_is",
        )
    return directions[0] if directions else best_is or "min"


def _is_list(values: object) -> bool:
    return isinstance(values, Iterable) and not isinstance(values, str | bytes | Mapping)


def _asked(
    study: Study, ask: Callable[[], Any], params_of: Callable[[Any], Mapping[str, Any]]
) -> Iterator[Proposal]:
    exhausted = False

    def tell(trial: Any, value: float) -> None:
        nonlocal exhausted
        try:
            study.tell(trial, value)
        except RuntimeError as error:
            # An exhausted Optuna sampler calls Study.stop, which raises outside of Study.optimize.
            if "Study.stop" not in str(error):
                raise
            exhausted = True

    while not exhausted:
        trial = ask()
        yield Proposal(dict(params_of(trial)), functools.partial(tell, trial))
