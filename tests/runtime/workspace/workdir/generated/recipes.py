"""How a script saves and how it dies, drawn from a seed. Pure."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final

FINDERS: Final = {
    "fixed": ("exists", "counter", "journal"),
    "files": ("highest", "newest", "counter", "marker", "symlink", "hardlink"),
    "directories": ("highest", "newest", "counter", "journal", "marker", "symlink"),
    "staged": ("highest", "newest", "counter", "symlink"),
    "swapped": ("exists",),
    "slots": ("counter", "symlink"),
    "appended": ("lines",),
    "mapped": ("counter",),
}
"""Where saves go, and the ways in which a script then finds its last one."""
_WEIGHTS: Final = (4, 3, 5, 2, 1, 1, 1, 1)
_NAMES: Final = ("out", "save", "first", "second", "third", "pointer", "log", "map", "table", "ok")


@dataclass(frozen=True)
class Death:
    rank: int
    kind: str
    """After an "operation" on a file, of which a write has two; or between saves, during a "step"."""
    share: float
    """The fraction of such points in an undisturbed run that come before the kill."""
    linger_s: float
    """How long the script hangs there first."""
    lost: str
    """The node that goes with its disk; empty: only processes are killed."""


@dataclass(frozen=True)
class Recipe:
    """Times are those of real life; a trial scales them."""

    seed: int
    nodes: str
    """The node of each rank."""
    names: dict[str, str]
    has_steps: bool
    declares: str
    """Who calls ``saved()``: "", "first" or "all"."""
    is_sharded: bool
    """Each rank saves its own files; or else rank 0 saves for all."""
    layout: str
    finder: str
    parts: int
    encoding: str
    padding_bytes: int
    renames: bool
    """Files are written under a temporary name."""
    renames_pointer: bool
    rotation: str
    keeps: int
    forgives: bool
    """Whether the script skips a save that does not load."""
    saver: str
    log: str
    counts_on_log: bool
    has_map: bool
    table: str
    has_subdirectory: bool
    every: int
    saves: int
    step_s: float
    write_s: float
    """How long it computes before each half of a file."""
    lull_s: float
    """How long it computes between the first two files of a save."""
    is_large: bool
    """Its logs and maps count as many megabytes, which are copied less often."""
    deaths: tuple[Death, ...]


def recipe_of(seed: int) -> Recipe:
    draw = random.Random(seed)
    pick = draw.choice

    def chance(share: float) -> bool:
        return draw.random() < share

    def word() -> str:
        return "".join(pick("bdfgjkmnprvz") + pick("aeiou") for _ in range(4))

    nodes = pick(("a", "a", "a", "aa", "aa", "ab", "ab", "aab"))
    (layout,) = draw.choices(list(FINDERS), _WEIGHTS)
    deaths, living = [], nodes
    for spare in "c" if "b" in nodes else "bc"[: pick((1, 1, 2))]:
        death = Death(
            rank=draw.randrange(len(nodes)),
            kind=pick(("operation", "operation", "step")),
            share=draw.random() ** 0.7 / (1 + len(deaths)),
            linger_s=pick((0, 0, 0, 0.3, 0.3, 3)),
            lost=pick(living) if chance(0.45) else "",
        )
        deaths.append(death)
        living = living.replace(death.lost or spare, spare)
    return Recipe(
        seed=seed,
        nodes=nodes,
        names={name: word() for name in _NAMES} | {"suffix": pick(("", f".{word()[:3]}"))},
        has_steps=chance(0.7),
        declares=pick(("first", "all")) if chance(0.25) else "",
        is_sharded=len(nodes) > 1 and chance(0.7),
        layout=layout,
        finder=pick(FINDERS[layout]),
        parts=pick((1, 2, 2, 3)),
        encoding="text" if layout in ("appended", "mapped") else pick(("json", "pickle", "raw")),
        padding_bytes=0 if layout in ("appended", "mapped") else pick((0, 200, 3000)),
        renames=chance(0.4),
        renames_pointer=chance(0.5),
        rotation=pick(("", "before", "after", "after"))
        if layout in ("files", "directories", "staged")
        else "",
        keeps=pick((1, 2)),
        forgives=chance(0.2),
        saver=pick(("thread", "pool", "queue")) if chance(0.3) else "",
        log=pick(("", "", "open", "reopened")),
        counts_on_log=chance(0.6),
        has_map=chance(0.2),
        table=pick(("exists", "marker", "renamed")) if chance(0.3) else "",
        has_subdirectory=chance(0.6),
        every=pick((1, 3, 4, 5)),
        saves=pick((4, 5)),
        step_s=pick((0.15, 0.4, 0.8)),
        write_s=pick((0, 0, 0.03, 0.15)),
        lull_s=3 if chance(0.08) else 0,
        is_large=chance(0.3),
        deaths=tuple(deaths),
    )
