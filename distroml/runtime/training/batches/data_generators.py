"""Seeds the data's random generators that ``seed_all`` misses: in closures, classes, slots, partials and defaults.

The search cannot tell which code draws from a generator, and a training step may rely on identical draws on all ranks.
So these generators are seeded only while samples are read, and their states are restored afterwards. Generators that
started in the same state, such as one for images and one for their masks, get the same seeds.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple, TypeVar

from distroml.runtime.training.state import arithmetic_flags, guesses
from distroml.runtime.training.state.values.seeding import is_seeded, seed_all
from distroml.runtime.training.state.values.user_generators import Controls, controls_of
from distroml.runtime.training.state.values.variables.encoding import encode
from distroml.runtime.training.state.values.variables.kinds import class_attribute, info_of, name_of
from distroml.runtime.training.state.values.variables.members import last_of, length_of, members_of
from distroml.runtime.training.state.values.variables.search import (
    Found,
    Limits,
    Variable,
    spelled,
    variables,
)

MAX_VARIABLES = 10_000
"""The maximum number of variables that one search visits, nearest first."""
MAX_GENERATORS = 256
"""The maximum number of generators that one search returns, since each is seeded for every batch."""
MAX_PROBED = 16
"""The number of containers too long to search whose last element is checked, in order to warn about generators."""

Batch = TypeVar("Batch")


class _Generator(NamedTuple):
    name: str
    value: object
    controls: Controls
    """Functions that seed the generator or rewind it to its initial state."""
    first_state: bytes
    """A digest of the generator's initial state."""


_of_job: list[_Generator] = []
_older_than_data: list[_Generator] = []
"""The job's generators that remain the same objects when a stream or a loader is rebuilt."""
_were_read: set[str] = set()


def find_generators(roots: Mapping[str, object], without: object = None) -> list[Variable]:
    """Return the random generators reachable from ``roots`` that ``seed_all`` does not seed.

    The search does not enter the object ``without``, and logs where it reaches a limit. The result is empty for jobs
    whose arithmetic version predates this search.
    """
    if not arithmetic_flags.seeds_all_data_generators():
        return []
    limits = Limits(MAX_VARIABLES, enters=lambda variable: variable.value is not without)
    found = variables({name: root for name, root in roots.items() if not _is_long(root)}, limits)
    for limit, path in found.exhausted.items():
        if limit != "max_length":
            guesses.decided(
                "search for generators",
                f"The search for random generators reached its limit at {spelled(path)}. Any that lie deeper may not be seeded.",
            )
    for variable in [variable for variable in found if _is_long(variable.value)][:MAX_PROBED]:
        inside = variables({"": [last_of(variable.value)]}, Limits(MAX_VARIABLES // MAX_PROBED))
        if any(
            _is_generator(own)
            and not own.path[0]
            and id(own.value) not in found.homes
            and not is_seeded(own.value)
            for own in inside
        ):
            _warn_of_too_many(variable.name)
    own = (
        variable for variable in found if _is_generator(variable) and not found.is_alias(variable)
    )
    new = [
        variable
        for variable in (*own, *_in_classes_of_libraries(found))
        if not is_seeded(variable.value)
    ]
    if len(new) > MAX_GENERATORS:
        _warn_of_too_many(new[MAX_GENERATORS].name)
    return new[:MAX_GENERATORS]


def keep_data_generators(before_data: list[Variable], after_data: list[Variable]) -> None:
    """Register the generators found before and after the job's data was built, and record their initial states."""
    _older_than_data[:] = _extended([], before_data)
    _of_job[:] = _extended(_older_than_data, after_data)
    _were_read.clear()


def read_seeded(
    dataset: object, read: Callable[[], Batch], seed: int, purpose: str, *position: int
) -> Batch:
    """Call ``read`` for a batch of ``dataset``, with all generators seeded from the batch's position in the run."""
    if purpose not in _were_read:
        # At its first use a dataset may make a generator, or draw a table, which must come from the user's seed in every process.
        _were_read.add(purpose)
        seed_all(seed, purpose, *position)
        with _restoring(_of_job):
            for generator in _of_job:
                generator.controls.rewind()
            batch = read()
            has_drawn = any(
                encode(generator.value).digest() != generator.first_state for generator in _of_job
            )
        known = len(_of_job)
        _of_job[:] = _extended(_of_job, find_generators({"dataset": dataset}))
        if not has_drawn and len(_of_job) == known:
            return batch
    with seeded(seed, purpose, *position):
        return read()


@contextmanager
def seeded(*words: int | str) -> Iterator[None]:
    """Seed all random generators from the key ``words`` for a block that reads or collates samples."""
    seed_all(*words)
    with _restoring(_of_job):
        # By name, since the first state of ``random.Random()`` differs between processes.
        names: dict[bytes, str] = {}
        for generator in _of_job:
            generator.controls.seed(
                _seed_of(names.setdefault(generator.first_state, generator.name), *words)
            )
        yield


class EpochGenerators:
    """Separate generator states for one stream or loader, derived only from the initial states and the epoch.

    That suffices, since a recovery reads the epoch again from its beginning. Shards that shuffle alike continue to do so.

    Args:
        seeded_already: the generators that the caller seeds.
    """

    def __init__(self, source: object, seeded_already: Container[object]) -> None:
        if isinstance(source, Iterator):  # each epoch builds another, with new generators
            known, found = _older_than_data, []
        else:
            known, found = _of_job, find_generators({"data": source})
        self._generators = _extended(
            known, (variable for variable in found if variable.value not in seeded_already)
        )
        self._states = [generator.controls for generator in self._generators]

    def begin(self, epoch: int) -> None:
        """Set the generator states for the start of an epoch. Epoch 0 uses the user's own seeds."""
        with self.reading():
            for generator in self._generators:
                if epoch == 0:
                    generator.controls.rewind()
                else:
                    generator.controls.seed(_seed_of(generator.first_state, epoch))

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Switch the generators to the states left by this source's previous read, for the duration of the block."""
        with _restoring(self._generators):
            for state in self._states:
                state.rewind()
            yield
            self._states = [controls_of(generator.value) for generator in self._generators]


@contextmanager
def _restoring(generators: list[_Generator]) -> Iterator[None]:
    states = [controls_of(generator.value) for generator in generators]
    try:
        yield
    finally:
        for state in states:
            state.rewind()


def _extended(known: list[_Generator], found: Iterable[Variable]) -> list[_Generator]:
    """Return ``known`` plus the generators in ``found`` that nothing seeds yet, and log the additions."""
    ids = {id(generator.value) for generator in known}
    new = [
        _Generator(
            variable.name,
            variable.value,
            controls_of(variable.value),
            encode(variable.value).digest(),
        )
        for variable in found
        if id(variable.value) not in ids and not is_seeded(variable.value)
    ]
    if new:
        names = new[0].name + (f" and {len(new) - 1} more generators" if new[1:] else "")
        guesses.decided(
            f"seeds of {names}",
            f"If reading samples draws from {names}, those draws are seeded by the position in the run.",
        )
    return known + new


def _in_classes_of_libraries(found: Found) -> Iterator[Variable]:
    """Yield the generators that objects inherit from classes which the search does not enter, as MONAI's transforms do."""
    kinds = dict.fromkeys(map(type, found.owners.values()))
    for cls in dict.fromkeys(base for kind in kinds for base in class_attribute(kind, "__mro__")):
        for name, value in members_of(cls).items():
            if info_of(type(value)).kind == "generator" and id(value) not in found.homes:
                yield Variable((*name_of(cls), name), cls, value)


def _seed_of(*words: object) -> int:
    return int.from_bytes(hashlib.sha256(repr(words).encode()).digest()[:8], "big") >> 1


def _is_generator(variable: Variable) -> bool:
    return info_of(type(variable.value)).kind == "generator"


def _is_long(value: object) -> bool:
    return info_of(type(value)).kind == "container" and length_of(value) > Limits.max_length


def _warn_of_too_many(name: str) -> None:
    guesses.unsure(
        "too many generators",
        f"There are too many random generators to seed them all, at {name}.",
        "The others are left as they are, so a recovery may change what they draw.",
        "Share one generator, as in self.rng = numpy.random.default_rng(0) of the dataset.",
    )
