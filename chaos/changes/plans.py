"""What a seed determines: the shape of a script, how each of its runs ends, and what is changed before the next start."""

from __future__ import annotations

import random
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

STRETCH = 16
"""The steps from one ending to the next, give or take a few."""
MAX_LINKS, MAX_CHANGES = 3, 3


class Ending(StrEnum):
    SIGTERM = "SIGTERM"
    SIGINT = "SIGINT"
    EXCEPTION = "exception"
    SIGKILL = "SIGKILL"
    """A kill of all processes, some steps after a save."""
    FINISH = "finish"


class Change(StrEnum):
    RATE_ARGUMENT = "rate-argument"
    RATE_VARIABLE = "rate-variable"
    RATE_CONFIG = "rate-config"
    STEPS = "steps"
    OUT = "out"
    DATA = "data"
    """One corrected number."""
    TASK = "array-task"
    LIBRARY_VALUE = "library-value"
    """A release of the library that prepares the data differently."""
    LIBRARY = "library"
    """A release of the library that computes the loss differently, which no value before the loop shows."""
    JOB = "job-id"
    TOKEN = "token"
    CODE = "code"
    MOVE = "move"
    COPY = "copy"
    NEIGHBOR = "neighbor"
    """A whole run with another state directory and output folder, which appends to the same table."""


OF_VALUES = (Change.RATE_ARGUMENT, Change.RATE_VARIABLE, Change.RATE_CONFIG, Change.STEPS, Change.OUT, Change.DATA, Change.TASK, Change.LIBRARY_VALUE)  # fmt: skip
"""The changes that the user must confirm."""


class Damage(StrEnum):
    """What stands in the way of the saved states until the user undoes it."""

    PACKS_MISSING = "packs-missing"
    BITS_FLIPPED = "bits-flipped"
    ALL_CUT = "all-cut"
    NEWEST_CUT = "newest-cut"
    WRITABLE = "writable-by-all"
    CLASS_GONE = "class-gone"
    """A release of the library without the class of an object in the state."""


class Script(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The habits of a script."""

    ranks: int = 1
    has_scheduler: bool = False
    has_absolute_paths: bool = False
    """Whether its paths begin at ``__file__``, instead of the working directory."""
    has_dated_folder: bool = False
    has_unseeded_split: bool = False
    lists_checkpoints: bool = False
    """Whether it remembers the paths of its checkpoints, instead of searching its folder for them."""
    empties_log: bool = False
    has_key_argument: bool = False
    """Whether it gets a credential as an argument too."""

    def __str__(self) -> str:
        habits = [name for name in self.__struct_fields__ if getattr(self, name) is True]
        return ", ".join([f"{self.ranks} rank{'s' * (self.ranks > 1)}", *habits]).replace("_", " ")


class Link(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The end of a run, and what happens before the next start."""

    ending: Ending
    step: int
    """The step at which the run is ended. For a run that finishes, this is its number of steps."""
    changes: tuple[Change, ...] = ()
    damage: Damage | None = None
    confirms_at_once: bool = False
    """Whether the next start has ``--accept-changes`` without having been refused."""

    def __str__(self) -> str:
        done = [*self.changes, *filter(None, [self.damage]), *["confirmed"] * self.confirms_at_once]
        return f"{self.ending} at {self.step}, then {' + '.join(done) or 'nothing'}"


class Plan(Struct, frozen=True, kw_only=True):
    """A chain of runs, of which the last one finishes."""

    seed: int = 0
    script: Script = Script()
    links: tuple[Link, ...]

    def __str__(self) -> str:
        return f"{self.script}: {'; '.join(map(str, self.links))}"

    def steps_of(self, run: int) -> int:
        """Return the number of steps that the command of a run asks for. Runs count from 0."""
        if run == len(self.links):
            return self.links[-1].step + STRETCH
        link = self.links[run]
        if link.ending is Ending.FINISH:
            return link.step
        return self.steps_of(run + 1) - (Change.STEPS in link.changes)


class Setting(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """All that the user supplies to a start."""

    steps: int
    made: tuple[Change, ...] = ()
    """The changes so far. Each input is a function of how often it has been changed."""
    lacks_class: bool = False
    is_neighbor: bool = False

    def count(self, *changes: Change) -> int:
        return sum(change in changes for change in self.made)

    @property
    def project(self) -> str:
        return f"project-{self.count(Change.MOVE, Change.COPY)}"

    @property
    def name(self) -> str:
        """The run's name in the shared table."""
        return f"other{self.count(Change.NEIGHBOR)}" if self.is_neighbor else "ours"

    @property
    def out(self) -> str:
        """The output folder in the project."""
        return f"runs/{self.name}-{self.count(Change.OUT)}"

    @property
    def state(self) -> str:
        """The state directory in the project."""
        return f"state-{self.name}"

    def after(self, change: Change) -> Setting:
        return replace(self, made=(*self.made, change))


def draw(seed: int) -> Plan:
    """Return the plan of a seed."""
    dice = random.Random(f"changes {seed}")
    script = Script(
        ranks=dice.choice((1, 1, 1, 2)),
        has_scheduler=dice.random() < 0.4,
        has_absolute_paths=dice.random() < 0.5,
        has_dated_folder=dice.random() < 0.3,
        has_unseeded_split=dice.random() < 0.3,
        lists_checkpoints=dice.random() < 0.5,
        empties_log=dice.random() < 0.3,
        has_key_argument=dice.random() < 0.25,
    )
    links = (_link(dice, number) for number in range(1, dice.randint(2, MAX_LINKS) + 1))
    return Plan(seed=seed, script=script, links=tuple(links))


def _link(dice: random.Random, number: int) -> Link:
    ending = dice.choice([*Ending, Ending.SIGKILL])
    # One change that needs a confirmation would hide that the others need none.
    is_harmless = ending is not Ending.FINISH and dice.random() < 0.35
    choices = [change for change in Change if not (is_harmless and change in OF_VALUES)]
    changes = dice.sample(choices, dice.randint(1 - is_harmless, MAX_CHANGES))
    if ending is Ending.FINISH and Change.STEPS not in changes:
        changes.append(Change.STEPS)
    return Link(
        ending=ending,
        step=number * STRETCH + dice.randint(-2, 2),
        changes=tuple(changes),
        damage=dice.choice([*Damage]) if dice.random() < 0.3 else None,
        confirms_at_once=not is_harmless and dice.random() < 0.25,
    )
