"""What a seed determines: a script's writers, its loop, the second program's part, and the kills.

A plan holds nothing that a plain restart under torchrun would harm too. A script never empties a file that it shares,
is never killed while it changes one, and has the room that a restart from its own checkpoint needs.
"""

from __future__ import annotations

import random
from enum import StrEnum

from msgspec import Struct
from msgspec.structs import replace

from chaos.files import catalog
from chaos.files.catalog import WRITERS, Shape
from chaos.files.scripts import pace

STEPS, EPOCH = 20, 5
READY_STEP = 4
"""The step before which the harness waits for standby processes."""
LATE_STEP = READY_STEP + 2
"""The first step that no rehearsal reaches, even if it loads the script's newest save."""
SMALL_BYTES, LARGE_BYTES = 3000, 2**20


class Loop(StrEnum):
    UNMARKED = "unmarked"
    BATCHES = "batches"
    EPOCHS = "epochs"
    IN_PLACE = "in-place"


class Place(StrEnum):
    """A folder that the script writes into. The value is its real path in the site."""

    WORK = "work"
    OUT = "work/out"
    LINKED = "volume/linked"
    """Outside of the working directory, and reached through a symbolic link in it."""
    VOLUME = "volume"
    TIGHT = "tight"


class Moment(StrEnum):
    IMPORT = "import"
    """While an installed package is imported."""
    TOP = "top"
    SETUP = "setup"
    """After the ranks have met."""
    END = "end"
    EXIT = "exit"


class Link(StrEnum):
    SYMBOLIC = "symbolic"
    HARD = "hard"


class Output(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One writer's use of one path."""

    name: str
    writer: str
    place: Place = Place.OUT
    first: Moment | None = None
    """The moment before the loop at which it is written or opened."""
    steps: tuple[int, ...] = ()
    last: Moment | None = None
    is_numbered: bool = False
    """Whether each step has a file of its own."""
    is_per_rank: bool = False
    is_shared: bool = False
    """Whether the second program writes to it too."""
    link: Link | None = None
    """How the path is linked to another one before the run."""

    def file(self, step: object = "", rank: object = 0) -> str:
        name = self.name + f"-rank{rank}" * self.is_per_rank + f"-{step}" * self.is_numbered
        return name + WRITERS[self.writer].suffix

    def path(self, step: object = "", rank: int = 0) -> str:
        return f"{self.place}/{self.file(step, rank)}"

    @property
    def other_name(self) -> str:
        """The path at the other end of its link."""
        place = Place.VOLUME if self.link is Link.SYMBOLIC else self.place
        return f"{place}/other-name-of-{self.file()}"


class Series(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A series of checkpoints. ``scripts.rotations`` explains the fields."""

    name: str
    writer: str
    rotation: str
    steps: tuple[int, ...]
    place: Place = Place.OUT
    size: int = SMALL_BYTES
    is_folder: bool = False
    is_atomic: bool = False
    tool: str = catalog.PYTHON

    @property
    def stem(self) -> str:
        return f"{self.place}/{self.name}"


class Kill(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A failure at one of the points of ``scripts.pace``."""

    step: int
    point: str = pace.STEP
    series: str = ""
    rank: int = 0
    is_repeated: bool = False
    """Whether the restarted rank is killed too, before its loop."""
    ends_run: bool = False
    """Whether the launcher gets SIGTERM instead, and is started again."""

    def __str__(self) -> str:
        what = "SIGTERM" if self.ends_run else f"kill of rank {self.rank}"
        where = f", {self.series} {self.point}" if self.series else ""
        return f"{what} at step {self.step}{where}{', twice' * self.is_repeated}"


class Plan(Struct, frozen=True, kw_only=True):
    seed: int = 0
    loop: Loop = Loop.BATCHES
    ranks: int = 1
    every: int | None = 5
    """The steps between memory snapshots, or None to let DistroML choose."""
    uses_ddp: bool = False
    rehearses: bool = False
    keeps_state: bool = False
    awaits_standby: bool = True
    outputs: tuple[Output, ...] = ()
    series: tuple[Series, ...] = ()
    resumes: bool = False
    """Whether the script loads the newest save of its last series."""
    visits: tuple[int, ...] = ()
    """The steps before which the second program writes."""
    visits_failures: bool = False
    """Whether it also writes just before each kill, and throughout each recovery."""
    kills: tuple[Kill, ...] = ()
    has_mounts: bool = True
    is_volume_apart: bool = False
    """Whether the volume is on another file system than the working directory."""

    @property
    def tight_mib(self) -> int:
        """The size of the tight disk, or 0. It has room for the script's saves, and for no further one."""
        for series in self.series:
            if series.place is Place.TIGHT:
                saves = catalog.ROTATIONS[series.rotation]
                saves += series.is_atomic and series.rotation == "Overwritten"
                # A kill between a save and its rotation leaves a file that nothing deletes.
                saves += sum(kill.series == series.name for kill in self.kills)
                return saves * series.size // 2**20 + 1
        return 0

    def without_mounts(self) -> Plan:
        """Return the plan for a harness that cannot mount file systems.

        It has no tight disk. With failures, it stays in the working directory, since what a recovery keeps of other files
        may lie anywhere on their file system.
        """
        moved = dict.fromkeys(_OUTSIDE, Place.OUT) if self.kills else {Place.TIGHT: Place.VOLUME}
        outputs = [
            replace(
                output,
                place=moved.get(output.place, output.place),
                link=None if self.kills else output.link,
            )
            for output in self.outputs
        ]
        series = [
            replace(series, place=moved.get(series.place, series.place)) for series in self.series
        ]
        return replace(
            self,
            outputs=tuple(outputs),
            series=tuple(series),
            has_mounts=False,
            is_volume_apart=False,
        )

    def __str__(self) -> str:
        traits = {
            "2 ranks": self.ranks > 1,
            "--state-dir": self.keeps_state,
            "rehearsal": self.rehearses,
            "tight disk": self.tight_mib,
        }
        words = [self.loop, *(word for word, holds in traits.items() if holds)]
        words.append(f"{len(self.outputs) + len(self.series)} writers")
        return f"{', '.join(words)}; {'; '.join(map(str, self.kills)) or 'no failure'}"


_ROOMY = (Place.WORK, Place.OUT, Place.OUT, Place.LINKED, Place.VOLUME)
_OUTSIDE = (Place.LINKED, Place.VOLUME, Place.TIGHT)
_EARLY = (Moment.IMPORT, Moment.TOP, Moment.SETUP)
_SHARED = (catalog.REQUESTS, *catalog.SCORES)


def draw(seed: int) -> Plan:
    """Return the plan of a seed."""
    rng = random.Random(f"files {seed}")
    loop = rng.choices(list(Loop), (34, 47, 16, 3))[0]
    is_marked, has_failures = loop is not Loop.UNMARKED, rng.random() < 0.68
    rehearses = is_marked and rng.random() < (0.35 if has_failures else 0.9)
    resumes = loop in (Loop.UNMARKED, Loop.BATCHES) and rng.random() < 0.6
    # A rehearsal ends at the first effect that cannot be diverted, and most writers have one.
    gets_warm = rehearses and rng.random() < (0.8 if has_failures else 0.3)
    # A recovery may leave all files alone if it doubts one, so some scripts have only the usual writers.
    is_usual = is_marked and has_failures and seed % 3 == 0
    writers = [name for name in WRITERS if not is_usual or name in catalog.USUAL]
    plan = Plan(
        seed=seed,
        loop=loop,
        ranks=2 if loop is Loop.IN_PLACE or rng.random() < 0.07 else 1,
        every=rng.choice((1, 3, 4, 5, 7, 9, None)),
        uses_ddp=is_marked and rng.random() < 0.4,
        rehearses=rehearses,
        keeps_state=loop in (Loop.BATCHES, Loop.EPOCHS) and rng.random() < 0.15,
        awaits_standby=rehearses or not has_failures or rng.random() < 0.6,
        outputs=_outputs(rng, writers, gets_warm=gets_warm),
        series=_series(rng, writers, resumes=resumes, gets_warm=gets_warm),
        resumes=resumes,
        visits=tuple(sorted(rng.sample(range(1, STEPS), rng.randint(3, 12)))),
        visits_failures=rng.random() < 0.7,
        is_volume_apart=seed % 2 == 1,
    )
    if not has_failures:
        return plan
    return replace(plan, kills=_kills(rng, plan))


def _steps(rng: random.Random, earliest: int, periods: tuple[int, ...]) -> tuple[int, ...]:
    period = rng.choice(periods)
    return tuple(range(earliest + rng.randrange(period), STEPS, period))


def _outputs(rng: random.Random, writers: list[str], *, gets_warm: bool) -> tuple[Output, ...]:
    own = [name for name in writers if name not in _SHARED]
    log = rng.choice([name for name in own if WRITERS[name].appends] + ["append"])
    shared = [log, catalog.REQUESTS, rng.choice(catalog.SCORES), catalog.REPORTS, "as_text"]
    chosen = [(name, False) for name in rng.sample(own, min(len(own), rng.randint(9, 15)))]
    chosen += [(name, True) for name in shared]
    rng.shuffle(chosen)
    outputs = [
        _output(rng, f"{'shared' if is_shared else 'file'}{index:02}", name, is_shared, gets_warm)
        for index, (name, is_shared) in enumerate(chosen)
    ]
    return tuple(filter(None, outputs))


def _output(
    rng: random.Random, name: str, writer_name: str, is_shared: bool, gets_warm: bool
) -> Output | None:
    writer = WRITERS[writer_name]
    is_late = gets_warm and (writer.library != catalog.PYTHON or writer_name in catalog.SCORES)
    steps = _steps(rng, LATE_STEP * is_late, (1, 1, 2, 3, 6))
    output = Output(name=name, writer=writer_name, place=rng.choice(_ROOMY), steps=steps, is_shared=is_shared)  # fmt: skip
    if writer.shape is Shape.STREAM:
        if is_late:
            return None
        is_per_rank = not is_shared and rng.random() < 0.3
        return replace(output, first=rng.choice(_EARLY), is_per_rank=is_per_rank)
    if writer.shape is Shape.FORMAT and rng.random() < 0.4:
        return replace(output, is_numbered=True)
    # The setup of a restart would destroy what the second program has put there.
    is_destructive = is_shared and not (writer.appends or writer_name in catalog.SCORES)
    if not (is_late or is_destructive) and rng.random() < 0.5:
        output = replace(output, first=rng.choice(_EARLY))
    if not is_shared and rng.random() < 0.3:
        output = replace(output, last=rng.choice((Moment.END, Moment.EXIT)))
    if not is_shared and (writer.appends or writer_name in ("as_text", "as_pickle", "with_c")):
        output = replace(output, link=rng.choice((None, *Link)))
    return output


def _series(
    rng: random.Random, writers: list[str], *, resumes: bool, gets_warm: bool
) -> tuple[Series, ...]:
    drawn, formats = [], [name for name in writers if name in catalog.FORMATS]
    for name in (*rng.sample(("best", "ema", "export", "state"), rng.randint(2, 4)), "checkpoint"):
        is_main = name == "checkpoint"
        usual = is_main or rng.random() < 0.3
        writer = rng.choice(catalog.LOADABLE if usual else formats)
        rotation = rng.choice(list(catalog.ROTATIONS))
        tool = rng.choice((catalog.PYTHON,) * 4 + ("shell", "c"))
        is_late = gets_warm and (not usual or tool != catalog.PYTHON)
        is_tight = is_main and resumes and rng.random() < 0.6
        may_be_folder = rotation != "HardLinked" and not (is_main and resumes)
        drawn.append(
            Series(
                name=name,
                writer=writer,
                rotation=rotation,
                steps=_steps(rng, LATE_STEP * is_late, (1, 2, 3) if is_main else (2, 3, 4, 5)),
                place=Place.TIGHT if is_tight else rng.choice(_ROOMY),
                size=LARGE_BYTES if is_main else SMALL_BYTES,
                is_folder=may_be_folder and rng.random() < 0.35,
                is_atomic=rng.random() < 0.4,
                tool=tool,
            )
        )
    return tuple(drawn)


def _kills(rng: random.Random, plan: Plan) -> tuple[Kill, ...]:
    """Draw one or two failures. Steps lie between them, so that the run makes progress."""
    first = rng.randrange(LATE_STEP + 1, STEPS - 4)
    steps = [first, *[rng.randrange(first + 3, STEPS - 1)] * (rng.random() < 0.15)]
    kills = []
    for step in steps:
        saving = [series for series in plan.series if step in series.steps]
        if plan.keeps_state and step == first and rng.random() < 0.6:
            kills.append(Kill(step=step, ends_run=True))
            break
        # In place, rank 0 would finish its step before the harness could look at the recovery.
        if plan.ranks > 1 and rng.random() < 0.5 and plan.loop is not Loop.IN_PLACE:
            kills.append(Kill(step=step, rank=1))
        elif saving and rng.random() < 0.6:
            series = rng.choice(saving)
            points = [pace.MIDWAY, pace.MIDWAY, pace.SAVED, *[pace.UNNAMED] * series.is_atomic]
            kills.append(Kill(step=step, point=rng.choice(points), series=series.name))
        else:
            may_repeat = plan.ranks == 1 and not plan.rehearses and len(steps) == 1
            kills.append(Kill(step=step, is_repeated=may_repeat and rng.random() < 0.15))
    return tuple(kills)
