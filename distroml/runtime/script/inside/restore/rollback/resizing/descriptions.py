"""What each rank adds to a snapshot for another number of ranks, and what the descriptions of all old ranks show."""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from distroml.errors import DistroMLError
from distroml.model.layout.obstacles import NotResized, Obstacle, one_of
from distroml.runtime.script.inside.restore.rollback.blobs import layout as layouts
from distroml.runtime.script.inside.restore.rollback.blobs.layout import Layout, Role
from distroml.runtime.script.inside.restore.rollback.blobs.placements import places_at
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import Outline
from distroml.runtime.script.inside.restore.rollback.resizing import shards
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.capture import pickling
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.script.inside.state.resizes import samples
from distroml.runtime.script.inside.state.resizes.verdicts import MODEL, Step

_NAMES, _WEIGHTS, _OPTIMIZERS = "the names of their parameters", "their weights", "their optimizer's state"  # fmt: skip


class Description(NamedTuple):
    """One old rank, as its part of a snapshot describes it."""

    layout: Layout
    step: Step | None = None
    marks: dict[Any, int] = {}
    """A checksum of each random generator, input of the loader, and variable that the loop has set."""
    trained: frozenset[Any] = frozenset()
    """The variables among those that training has changed."""
    seed: int | None = None
    obstacle: Obstacle | None = None


class Survey(NamedTuple):
    """What some old ranks have in common, and in what they differ. Only ``steps`` and the shards grow with their number."""

    parts: dict[tuple[object, ...], int]
    """A checksum of each part of the state that ranks must have alike, by its name and its place in the mesh."""
    marks: dict[Any, int | None]
    """The checksum of each mark, or None if the ranks differ in it."""
    trained: frozenset[Any]
    steps: dict[int, Step]
    obstacle: Obstacle | None


def describe(
    layout: Layout, step: Step | None, seed: int, obstacle: Obstacle | None
) -> dict[str, Any]:
    """Return this rank's description at a step boundary, once its variables have been scanned.

    Args:
        step: the last step, if another process has made it.
    """
    trail, states = samples.main_trail(), Randomness({}).state_dict()
    marks: dict[Any, int] = {name: zlib.crc32(pickling.contents_of(states[name]) or b"") for name in states}  # fmt: skip
    marks |= {path: mark for path, (mark, _) in resizes.variables.items()}
    if name := resizes.sharded_variable:
        problem = "is a sharded DTensor outside of the models and optimizers"
        obstacle = obstacle or NotResized.UNKNOWN_PLACES(tensor=f"'{name}'", problem=problem)
    step = step or (trail.step if trail else None)
    if step and step.line == MODEL and not step.samples.contents and layout.has_several_cuts:
        step = None  # with tensor parallelism, nothing shows which ranks have the same inputs on their GPUs
    return {
        "layout": layout.stored(),
        "step": step and samples.stored(step),
        "marks": marks | (trail.marks if trail else {}),
        "trained": [path for path, (_, is_trained) in resizes.variables.items() if is_trained],
        "seed": seed,
        "obstacle": obstacle and (obstacle.reason, obstacle.advice, obstacle.code),
    }


def step_in(position: tuple[Any, ...]) -> Step | None:
    """Return the last step that the stored position of a snapshot describes, if any."""
    return samples.step_from(step) if len(position) > 3 and (step := position[3]["step"]) else None


def description_in(outline: Outline) -> Description:
    """Return the description in an outline, or what can be told without one."""
    position = pickling.loads(outline.position)
    if len(position) > 3:
        stored = position[3]
        return Description(
            Layout.of_stored(stored["layout"]),
            step_in(position),
            stored["marks"],
            frozenset(stored["trained"]),
            stored["seed"],
            stored["obstacle"] and Obstacle(*stored["obstacle"]),
        )
    keys: list[Any] = []
    pickling.loads(outline.optimizers, lambda key: keys.append(key) or torch.empty(0))  # type: ignore[func-returns-value]
    roles = [(Role(at, layouts.WEIGHT), at) for at in range(len(outline.parameters))]
    roles += [(Role(layouts.NO_PARAMETER, "state", at), key[0]) for at, key in enumerate(keys)]
    is_sharded = any(key[2] for key in keys)
    obstacle = NotResized.SHARDS_OF_EARLIER_RELEASE() if is_sharded else None
    return Description(Layout([], {role: (at, None) for role, at in roles}), obstacle=obstacle)


def survey_of(rank: int, outline: Outline) -> Survey:
    """Return the survey of one old rank."""
    found = description_in(outline)
    layout, obstacle = found.layout, found.obstacle
    names = zlib.crc32(" ".join(outline.parameters).encode())
    parts: dict[tuple[object, ...], int] = {(_NAMES,): names}
    places: dict[object, object] = {None: None}
    for role, (number, sharding) in layout.tensors.items():
        if sharding not in places:
            try:
                places[sharding] = _place_of(layout, sharding, rank)
            except DistroMLError as error:
                places[sharding], name = None, shards.name_of(role, outline.parameters)
                obstacle = obstacle or NotResized.UNKNOWN_PLACES(tensor=name, problem=error.detail)
        if role.name not in (layouts.GRADIENT, layouts.OTHER):
            part = _WEIGHTS if role.name == layouts.WEIGHT else _OPTIMIZERS, places[sharding]
            parts[part] = zlib.crc32(outline.tensors[number][0], parts.get(part, 0))
    steps = {rank: found.step} if found.step else {}
    return Survey(parts, {**found.marks}, found.trained, steps, obstacle)


def merged(surveys: Sequence[Survey]) -> Survey:
    """Return the survey of the ranks of all ``surveys`` together."""
    parts: dict[Any, int] = {}
    unequal = {
        part[0]
        for survey in surveys
        for part, checksum in survey.parts.items()
        if parts.setdefault(part, checksum) != checksum
    }
    first = next((name for name in (_NAMES, _WEIGHTS, _OPTIMIZERS) if name in unequal), None)
    marks: dict[Any, int | None] = {}
    for survey in surveys:
        for key, mark in survey.marks.items():
            marks[key] = mark if marks.get(key, mark) == mark else None
    # What a rank knows of itself is the cause of any difference.
    obstacle = one_of(survey.obstacle for survey in surveys)
    return Survey(
        parts,
        marks,
        frozenset[Any]().union(*(survey.trained for survey in surveys)),
        {rank: step for survey in surveys for rank, step in survey.steps.items()},
        obstacle or (NotResized.OWN_PARTS(part=first) if first else None),
    )


def _place_of(layout: Layout, sharding: Any, rank: int) -> object:
    """Return what the ranks with the same shards have in common, or raise ``DistroMLError`` with a predicate."""
    mesh, placements, shape, _ = sharding
    coordinates = shards.coordinates_of(layout.meshes[mesh], rank)
    places_at(shape, placements, layout.meshes[mesh][0], coordinates)
    cut = zip(placements, coordinates, strict=True)
    return mesh, *(None if placement.is_replicate() else at for placement, at in cut)
