"""Decides from a snapshot's digests whether the weights have been spoiled since the snapshot before. Pure.

They have if more of them are NaN or infinite, or if one replica alone has departed from others that are still equal.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from distroml.model.jobs.evidence.repeats import MAX_ORIGINS, Sign
from distroml.runtime.script.inside.restore.rollback.notes import Baseline, Group
from distroml.runtime.script.inside.restore.rollback.plans import Digest
from distroml.runtime.script.inside.state.capture.digests import digest_of

MAX_VERSIONS: Final = 3
"""The most versions of a group's weights that are told apart. From this many on, no replica is alone in differing."""


class Replicas(NamedTuple):
    """The places of a rank's replicas among its parameters."""

    places: Mapping[Group, Sequence[int]] = {}
    must_agree: bool = False
    """Whether a departure counts. It does not under local SGD, or if the ranks could not go back."""


class Holders(NamedTuple):
    """The ranks that have the same version of a group's weights."""

    number: int
    first: int
    is_finite: bool


class Reading(NamedTuple):
    """What the weights of some ranks show."""

    not_finite: int
    """The number of parameters with NaN or infinity."""
    versions: dict[Group, dict[Digest, Holders]]
    must_agree: bool


class Damage(NamedTuple):
    """The first sight of spoiled weights."""

    step: int
    is_finite: bool
    sign: Sign | None
    ranks: tuple[int, ...]
    reading: Reading


def reading_of(
    rank: int, not_finite: int, digests: Sequence[Digest], replicas: Replicas
) -> Reading:
    """Return one rank's reading, given the digests of its parameters."""
    versions = {}
    for group, places in replicas.places.items():
        version = digest_of(len(places), memoryview(b"".join(digests[at] for at in places)))
        versions[group] = {version: Holders(1, rank, not not_finite)}
    return Reading(not_finite, versions, replicas.must_agree)


def merged(readings: Sequence[Reading]) -> Reading:
    """Return the reading of the ranks of all ``readings`` together. Its size does not grow with the replicas."""
    versions: dict[Group, dict[Digest, Holders]] = {}
    for reading in readings:
        for group, found in reading.versions.items():
            known = versions.setdefault(group, {})
            for version, holders in found.items():
                if others := known.get(version):
                    first = min(others.first, holders.first)
                    known[version] = Holders(
                        others.number + holders.number, first, others.is_finite
                    )
                elif len(known) < MAX_VERSIONS:
                    known[version] = holders
    not_finite = sum(reading.not_finite for reading in readings)
    return Reading(not_finite, versions, all(reading.must_agree for reading in readings))


def baseline_of(reading: Reading) -> Baseline:
    equal = (group for group, found in _complete(reading).items() if len(found) == 1)
    return Baseline(reading.not_finite, frozenset(equal))


def damage_in(reading: Reading, baseline: Baseline | None, step: int) -> Damage | None:
    """Return what has happened to the weights of all ranks since their ``baseline``, or None if they are sound."""
    if baseline is None:
        return None
    is_finite = reading.not_finite <= baseline.not_finite
    departures = [
        _departed([*found.values()])
        for group, found in _complete(reading).items()
        if group in baseline.equal and len(found) > 1 and reading.must_agree
    ]
    if not (departures and all(departures)):
        return None if is_finite else Damage(step, False, None, (), reading)
    ranks = sorted({rank for departed in departures for rank in departed})
    sign = Sign.EITHER if any(len(departed) > 1 for departed in departures) else Sign.REPLICA
    return Damage(step, is_finite, sign, tuple(ranks[:MAX_ORIGINS]), reading)


def wrong_ranks(spoiled: Mapping[Digest, int], sound: Reading) -> tuple[int, ...]:
    """Return the ranks whose version of the weights a repeat of the same step has not reached, if it has reached another's.

    Args:
        spoiled: a rank for each version that replicas had when they differed.
    """
    reached = {version for found in sound.versions.values() for version in found}
    wrong = tuple(rank for version, rank in spoiled.items() if version not in reached)
    return wrong if 2 * len(wrong) == len(spoiled) else ()


def differing(reading: Reading) -> dict[Digest, int]:
    """Return a rank for each version in the groups whose replicas differ."""
    groups = (found for found in reading.versions.values() if len(found) > 1)
    return {version: holders.first for found in groups for version, holders in found.items()}


def _complete(reading: Reading) -> dict[Group, dict[Digest, Holders]]:
    """Return the groups of which all ranks are accounted for, or which have too many versions for that."""
    return {
        group: found
        for group, found in reading.versions.items()
        if len(found) == MAX_VERSIONS or sum(each.number for each in found.values()) == group[2]
    }


def _departed(versions: Sequence[Holders]) -> list[int]:
    """Return the rank that alone differs from the others, both if there are only two, and else none."""
    alone = [holders for holders in versions if holders.number == 1 and len(versions) == 2]
    spoiled = [holders for holders in alone if not holders.is_finite]
    return [holders.first for holders in (spoiled if len(spoiled) == 1 else alone)]


class Soundness:
    """The verdicts on one snapshot after another. All ranks give it the same readings, and so reach the same."""

    def __init__(self) -> None:
        self.baseline: Baseline | None = None
        self.damage: Damage | None = None
        """The first since the weights were last sound."""
        self.sound: tuple[int, Reading] | None = None
        """The last step at which they were, and its reading."""

    def accepts(self, step: int, reading: Reading) -> bool:
        """Return whether the weights after ``step`` may replace the last snapshot."""
        if damage := damage_in(reading, self.baseline, step):
            self.damage = self.damage or damage
            return False
        self.baseline, self.damage, self.sound = baseline_of(reading), None, (step, reading)
        return True
