"""Whether the steps of the new ranks get the samples that those of the old ranks would have got, and the words for it. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from fractions import Fraction
from typing import Final, NamedTuple

from distroml.common.text.quantities import counted, first_of
from distroml.runtime.script.inside.state.resizes.shares import Extent

MAX_NAMED: Final = 5
MODEL: Final = -1
"""Stands for the inputs of the model, which count if a loop gets its samples in its own way."""
MORE_COPIES: Final = 1.25
"""The factor by which more ranks than before must have each sample, since some datasets have equal rows."""
_DIVIDE: Final = "Unless that is tensor parallelism, make the script divide its data by the present rank and number of ranks"


class Samples(NamedTuple):
    """The samples in some batches of one rank."""

    size: int = 0
    indices: tuple[int, ...] = ()
    """Their places in the dataset, if the loader has a sampler."""
    contents: tuple[int, ...] = ()
    """A digest of each, if the batches have a row for each on the host."""

    @staticmethod
    def joined(batches: Collection[Samples]) -> Samples:
        return Samples(
            sum(batch.size for batch in batches),
            tuple(index for batch in batches for index in batch.indices),
            tuple(digest for batch in batches for digest in batch.contents),
        )


class Step(NamedTuple):
    """What one rank has read in a step from its main source of samples."""

    samples: Samples
    batches: tuple[int, int] | None
    """The numbers of its first batch and of the one after its last, or None if it touched the end of an epoch."""
    usual_size: int
    """The number of samples in the last step that did not."""
    extent: Extent
    dataset_size: int | None
    line: int = 0
    """0 for a loader, and else the line of the marked iterable, or ``MODEL``."""
    age: int = 0
    """1 if it stands for the step after it, which has ended an epoch, and so has padding that depends on the ranks."""
    begun: int = 0
    """If it has no ``batches`` and has begun a new pass, how many batches of that it has consumed."""

    @property
    def is_usual(self) -> bool:
        return self.batches is not None and not self.age


class Comparison(NamedTuple):
    """What all ranks have found about their steps, before and after the change."""

    old: Sequence[Step]
    reread: Sequence[Step]
    """The old ranks' last step as the new ranks have read it again, if they could."""
    new: Sequence[Step]
    """The first step of the new ranks."""
    repeated: int = 0
    """The number of samples that come again, since the new batches have no border where the old ranks stopped."""


def in_order(steps: Mapping[int, Step]) -> list[Step]:
    """Return the ranks' steps. A model's inputs do not count beside a loader, from which one rank may serve the others."""
    ordered = [steps[rank] for rank in sorted(steps)]
    return [step for step in ordered if step.line != MODEL] or ordered


def global_batch(steps: Sequence[Step]) -> int:
    """Return the number of samples in a usual step. Ranks with the same ones count once, as with tensor parallelism."""
    return sum(step.usual_size for step in _distinct(steps))


def is_divided(steps: Sequence[Step], rank_count: int) -> bool:
    """Return whether the ranks read different samples. One rank alone is expected to share them out."""
    return rank_count == 1 or not steps or len(_distinct(steps)) > 1


def verdict(found: Comparison, step: int, ranks: tuple[int, int], kept_by: str) -> str:
    """Return what the terminal says about the data of a run that has gone on from ``step``.

    Args:
        ranks: the old and the new number.
        kept_by: how DistroML has tried to keep the global batch, if it has.
    """
    head = f"on {counted(ranks[1], 'rank')}"
    if not (found.old and found.new):
        why = "none were seen in its steps" if found.old or not found.new else "the state has no record of them"  # fmt: skip
        return (
            f"{head}, the samples could not be compared, since {why}. Unless the script divides its batch by the number of "
            f"ranks, the global batch is {Fraction(ranks[1], ranks[0])} of what it was"
        )
    before, now, is_same = global_batch(found.old), global_batch(found.new), _is_same(found)
    how, copies = f" ({kept_by})" if kept_by else "", _copies(found, found.new)
    duplicates = ""
    if copies > MORE_COPIES * _copies(found, found.old):
        duplicates = (
            f"ranks get duplicates: on average, {copies:.3g} of them have each sample of a step"
        )
        different = round(sum(step.usual_size for step in found.new) / copies)
        if not (is_same or before == now == different):
            return f"{head}, {duplicates}. The global batch had {before:,} samples, and has {different:,} different ones. {_DIVIDE}"
    if before != now:
        text = f"{_other_batch(found, step, before, now, is_same)}{how}. {_schedule(found, step, ranks[0], kept_by)}"
    else:
        text = _same_batch(found, step, f"{counted(now, 'sample')} as before{how}", is_same)
    return f"{head}, {text}" + f". But {duplicates}. {_DIVIDE}" * bool(duplicates)


def own_variables(names: Collection[str], old_ranks: int) -> str:
    """Return what the terminal says about the variables in which the old ranks differed."""
    listed = first_of(sorted(f"'{name}'" for name in names), MAX_NAMED)
    return (
        f"each of the {old_ranks} ranks had its own {listed}, which DistroML cannot divide anew, so each rank goes on with "
        "one old rank's. If that is a place in the data, samples are left out or are duplicates"
    )


def _same_batch(found: Comparison, step: int, samples: str, is_same: bool | None) -> str:
    if is_same is None:
        return f"each step has {samples}. Whether they are the same could not be checked, since {_why_unchecked(found)}"
    step -= found.old[0].age
    if is_same:
        return f"each step has the same {samples}; step {step} was read again and compared"
    return (
        f"each step has {samples}, but others: step {step} was read again, and differs. "
        "The rest of this epoch may repeat some samples and leave out others"
    )


def _why_unchecked(found: Comparison) -> str:
    if found.reread:
        return "the batches have no rows to compare"
    if found.old[0].line == MODEL:
        return "its steps read no loader"
    if all(step.is_usual for step in found.old):
        return "the last step could not be read again"
    return "the state is from the border of two epochs"


def _other_batch(found: Comparison, step: int, before: int, now: int, is_same: bool | None) -> str:
    change = f"the global batch {'falls' if now < before else 'rises'} from {before:,} to {now:,} samples"
    if found.repeated:
        return (
            f"{change}, and the last {found.repeated:,} samples before step {step + 1} come again"
        )
    if is_same is None:
        return change
    if is_same:
        return f"{change}, and the epoch goes on at the same sample"
    return f"{change}, and the rest of this epoch may repeat some samples and leave out others"


def _schedule(found: Comparison, step: int, old_ranks: int, kept_by: str) -> str:
    if kept_by:
        return "The rates and the schedule stay the state's"
    advice = "A script keeps its batch if it divides that by the number of ranks"
    if not found.new[0].line:
        advice = f"--keep-batch-of {old_ranks} would keep the batch of {counted(old_ranks, 'rank')}"
    return (
        f"An epoch now has another number of steps, the count goes on from {step}, and the schedule is the one that the "
        f"script makes for these ranks. {advice}"
    )


def _is_same(found: Comparison) -> bool | None:
    """Return whether the step that was read again has the old samples, or None if that is unknown."""
    if not found.reread or found.repeated:
        return None
    old, reread = _distinct(found.old), _distinct(found.reread)
    outcomes = []
    for kind in ("indices", "contents") if _has_common_indices(found) else ("contents",):
        before, again = (_counted(getattr(step.samples, kind) for step in steps) for steps in (old, reread))  # fmt: skip
        outcomes += [before == again] if before and again else []
    return any(outcomes) if outcomes else None


def _has_common_indices(found: Comparison) -> bool:
    """Return whether an index means the same sample on all ranks, which is not so if each has its own part of the data."""
    sizes = {step.dataset_size for step in (*found.old, *found.reread, *found.new) if step.samples.size}  # fmt: skip
    indices = [frozenset(step.samples.indices) for step in _distinct(found.old)]
    return len(sizes) == 1 and len({*indices}) == len(indices) and all(indices)


def _copies(found: Comparison, steps: Sequence[Step]) -> float:
    """Return how many ranks have each sample of a step, on average."""
    kind = "indices" if _has_common_indices(found) else "contents"
    own = [{*getattr(step.samples, kind)} for step in steps]
    return sum(map(len, own)) / len(everywhere) if (everywhere := set().union(*own)) else 1.0


def _distinct(steps: Sequence[Step]) -> list[Step]:
    """Return one of each set of ranks that have the same samples, without those that have none."""
    keyed = (
        (step.samples if step.samples.indices or step.samples.contents else rank, step)
        for rank, step in enumerate(steps)
        if step.samples.size
    )
    return [*dict(keyed).values()]


def _counted(groups: Iterable[Iterable[int]]) -> Counter[int]:
    return Counter(value for group in groups for value in group)
