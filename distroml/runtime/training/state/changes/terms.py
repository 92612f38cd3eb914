"""Abstract values for the static analysis of a step, and the effect of PyTorch operations on them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, Flag, IntEnum, auto
from functools import reduce
from operator import or_
from typing import Any

from distroml.runtime.training.state.changes.source import UNKNOWN

Key = tuple[int, str]
"""An attribute: the id of its owner, or ``ANY_OWNER``, and its name."""
ANY_OWNER = 0


class BatchDependence(IntEnum):
    """How much of a batch an expression depends on."""

    NOTHING = 0
    SHAPE = 1
    VALUES = 2


class BatchReduction(Enum):
    """The reduction that an expression applies over the samples of a batch."""

    EACH = auto()
    """No known reduction."""
    MEAN = auto()
    SUM = auto()
    MAX = auto()
    MIN = auto()
    OTHER = auto()


class Use(Enum):
    """How the value that an attribute had before enters an expression."""

    SAME = auto()
    ADDED = auto()
    SCALED = auto()
    MAX = auto()
    MIN = auto()
    INDEXED = auto()
    """The old value, with the elements that the batch selects replaced."""
    OTHER = auto()


class Reach(Flag):
    """Whether an expression stands for the samples of other workers too."""

    OWN = 0
    ALL_RANKS = auto()
    """The value was computed from the result of a collective."""
    MAYBE_ALL_RANKS = auto()
    """The value may come from a collective: in one branch, through an alias or in an unreadable function."""
    TIMES_RANKS = auto()
    """The value was multiplied by the number of workers."""


class Doubt(Flag):
    """What the analysis had to guess about an expression."""

    NONE = 0
    DIMENSIONS = auto()
    """The samples may not be the first dimension. Of a size: it may or may not be their number."""
    MAYBE_SUMMED = auto()
    """A sum within the expression may or may not be over the samples."""
    MAYBE_AVERAGED = auto()
    """A mean within the expression may or may not be over the samples."""
    VALUE = auto()
    """The value may be a mean over the samples, whatever it was read as."""


@dataclass(frozen=True)
class Term:
    """The abstract value of an expression: how it depends on the batch, on attributes and on other ranks."""

    needs: BatchDependence = BatchDependence.NOTHING
    over: BatchReduction = BatchReduction.EACH
    uses: Mapping[Key, Use] = field(default_factory=dict)
    place: Key | None = None
    """The attribute that changes if this is changed in place."""
    thing: Any = UNKNOWN
    """The object itself, where it is known."""
    items: tuple[Term, ...] = ()
    """The terms that unpacking this value yields."""
    is_transposed: bool = False
    reach: Reach = Reach.OWN
    memory: frozenset[object] = frozenset()
    """Tokens for the tensors that it may be, view or contain. A collective that works in place changes all aliases."""
    doubts: Doubt = Doubt.NONE

    @property
    def is_per_sample(self) -> bool:
        """Whether it depends on the samples' values, and is not known to be reduced over them."""
        return self.needs is BatchDependence.VALUES and self.over is BatchReduction.EACH

    @property
    def copy(self) -> Term:
        """The term for a copy of this value, which aliases nothing."""
        return Term(
            self.needs, self.over, self.uses, is_transposed=self.is_transposed, doubts=self.doubts
        )


DATA = Term(BatchDependence.VALUES)
COUNT = Term(BatchDependence.SHAPE, BatchReduction.SUM)
WIDTH = Term(BatchDependence.SHAPE, BatchReduction.MEAN)
LINEAR = (Use.SAME, Use.ADDED, Use.SCALED)


def names(text: str) -> frozenset[str]:
    """Return the words of ``text``."""
    return frozenset(text.split())


VIEWS = names(
    "data detach view view_as reshape flatten squeeze unsqueeze contiguous expand expand_as narrow values items get to cpu "
    "list tuple iter reversed setdefault requires_grad"
)
COPIES = names(
    "clone copy deepcopy float double half bfloat16 long int bool type type_as cuda item tolist numpy tensor as_tensor"
)
_SHAPED = names(
    "arange zeros ones empty full eye linspace zeros_like ones_like empty_like full_like new_zeros new_ones new_full new_empty"
)
_REDUCTIONS = {
    BatchReduction.MEAN: names("mean nanmean var std var_mean std_mean cov"),
    BatchReduction.SUM: names("sum nansum count_nonzero bincount histc"),
    BatchReduction.MAX: names("max amax any"),
    BatchReduction.MIN: names("min amin all"),
    BatchReduction.OTHER: names("norm median quantile prod logsumexp unique"),
}
_OF_LOSSES = {
    "mean": BatchReduction.MEAN,
    "batchmean": BatchReduction.MEAN,
    "sum": BatchReduction.SUM,
}
_MAXIMA = names("max maximum fmax clamp_min logical_or bitwise_or")
_MINIMA = names("min minimum fmin clamp_max logical_and bitwise_and")
_SCATTERED_SUMS = names("index_add scatter_add")
_SCATTERS = names("index_put index_copy index_fill scatter masked_fill masked_scatter put")
_SCATTERED = {"sum": "index_add", "add": "index_add", "amax": "maximum", "amin": "minimum"}


def opaque(terms: Iterable[Term]) -> Term:
    """Return the abstract result of applying an unknown function to ``terms``."""
    terms = list(terms)
    over = _common(terms)
    return Term(
        max((term.needs for term in terms), default=BatchDependence.NOTHING),
        over if over in (BatchReduction.EACH, BatchReduction.MEAN) else BatchReduction.OTHER,
        {key: Use.OTHER for term in terms for key in term.uses},
        doubts=doubts_of(terms),
    )


def doubts_of(operands: Sequence[Term]) -> Doubt:
    """Return the doubts about an element-wise result. An operand that certainly has the samples first settles its shape."""
    doubts = reduce(or_, (operand.doubts for operand in operands), Doubt.NONE)
    is_settled = any(operand.is_per_sample and not operand.doubts for operand in operands)
    return doubts & Doubt.VALUE if is_settled else doubts


def added(left: Term, right: Term) -> Term:
    """Return the abstract value of ``left + right``."""
    uses = {}
    for key in {*left.uses, *right.uses}:
        found = [term.uses[key] for term in (left, right) if key in term.uses]
        if any(use not in LINEAR for use in found):
            uses[key] = Use.OTHER
        else:
            uses[key] = Use.SCALED if len(found) > 1 or Use.SCALED in found else Use.ADDED
    return Term(max(left.needs, right.needs), _common([left, right]), uses)


def multiplied(left: Term, right: Term, *, divides: bool = False) -> Term:
    """Return the abstract value of ``left * right``, or of ``left / right`` if ``divides`` is set."""
    uses = {}
    for term, other in ((left, right), (right, left)):
        for key, use in term.uses.items():
            is_factor = (
                not other.needs and key not in other.uses and not (divides and term is right)
            )
            uses[key] = Use.SCALED if use in LINEAR and is_factor else Use.OTHER
    overs = [term.over for term in (left, right) if term.needs]
    if BatchReduction.EACH in overs or not overs:
        over = BatchReduction.EACH
    elif divides and right.needs and right.over is not BatchReduction.MEAN:
        over = (
            BatchReduction.MEAN
            if overs == [BatchReduction.SUM, BatchReduction.SUM]
            else BatchReduction.OTHER
        )
    elif len(overs) == 1 or set(overs) == {BatchReduction.MEAN}:
        over = overs[0]
    else:
        over = (
            BatchReduction.SUM
            if set(overs) == {BatchReduction.MEAN, BatchReduction.SUM}
            else BatchReduction.OTHER
        )
    return Term(max(left.needs, right.needs), over, uses)


def extreme(use: Use, terms: Sequence[Term]) -> Term:
    """Return the abstract value of the element-wise maximum or minimum of ``terms``, as ``use`` selects."""
    uses = {
        key: use if found in (Use.SAME, Use.SCALED, use) else Use.OTHER
        for term in terms
        for key, found in term.uses.items()
    }
    return Term(max(term.needs for term in terms), _common(terms), uses)


def indexed(old: Term, index: Term, new: Term) -> Term:
    """Return the abstract value of ``old`` after ``old[index] = new``."""
    if not index.needs:  # what is known of the new elements holds, and the others stay
        over = _common([old, new])
        rest = dict.fromkeys(old.uses, Use.OTHER) if over is BatchReduction.SUM else {}
        return Term(
            max(old.needs, new.needs), over, {**rest, **new.uses}, doubts=old.doubts | new.doubts
        )
    kept = {key: Use.INDEXED for key, use in old.uses.items() if use in (Use.SAME, Use.INDEXED)}
    mixed = opaque([old, index, new])
    return Term(mixed.needs, BatchReduction.EACH, {**mixed.uses, **kept}, doubts=mixed.doubts)


def either(term: Term, other: Term) -> Term:
    """Join the abstract values from two branches into one that covers both."""
    if term is other:
        return term
    uses = dict(term.uses)
    for key, use in other.uses.items():
        both = {use, uses.get(key, use)} - {Use.SAME} or {Use.SAME}
        uses[key] = both.pop() if len(both) == 1 else Use.OTHER
    reach = term.reach | other.reach
    if Reach.ALL_RANKS in term.reach ^ other.reach:
        reach |= Reach.MAYBE_ALL_RANKS
    needs, over = max(term.needs, other.needs), _common([term, other])
    place, memory = term.place or other.place, term.memory | other.memory
    doubts = term.doubts | other.doubts
    return Term(needs, over, uses, place, reach=reach, memory=memory, doubts=doubts)


def call(name: str, arguments: Sequence[Term], named: Mapping[str, Term]) -> Term:
    """Return the abstract result of a PyTorch or built-in function. A method's receiver is the first argument."""
    everything = [*arguments, *named.values()]
    if not everything:
        return Term()
    first, rest = everything[0], everything[1:]
    if name in ("tuple", "list") and isinstance(first.thing, range):
        return first
    if name in VIEWS:
        return replace(first, thing=UNKNOWN)
    if name in COPIES:
        return first.copy
    if name in ("t", "T", "mT", "transpose"):
        return replace(first, thing=UNKNOWN, is_transposed=True)
    if name == "range":
        if rest and isinstance(first.thing, int) and first.thing > 0 and len(rest) == 1:
            return Term(thing=range(1, 2))  # as dimensions: not the samples'
        return (
            COUNT
            if first.over is BatchReduction.SUM
            else Term(min(first.needs, BatchDependence.SHAPE))
        )
    if name in _SHAPED:
        return Term(min(opaque(everything).needs, BatchDependence.SHAPE))
    if name in ("len", "numel", "nelement"):
        return COUNT if first.needs else Term()
    if name in ("shape", "size") and first.needs:
        sizes = replace(COUNT, items=(COUNT, *[WIDTH] * 7))
        return sizes if not rest else COUNT if _has_batch(rest[0].thing) else WIDTH
    if name in ("shape", "size", "dim", "ndim", "dtype", "device", "isinstance"):
        return Term()
    if name.endswith(("loss", "entropy")):
        reduction = _text(named["reduction"]) if "reduction" in named else "mean"
        result = opaque(everything)
        return replace(result, over=_OF_LOSSES.get(reduction, result.over))
    return (
        _arithmetic(name, first, rest, named)
        or _reduction(name, arguments, named)
        or opaque(everything)
    )


def _arithmetic(
    name: str, first: Term, rest: Sequence[Term], named: Mapping[str, Term]
) -> Term | None:
    if not rest:
        return None
    name = _SCATTERED.get(_text(named.get("reduce", rest[-1])), name) if "reduce" in name else name
    if name == "index_put" and named.get("accumulate", rest[-1]).thing is True:
        name = "index_add"
    term = rest[0] if len(rest) == 1 else multiplied(rest[0], opaque(rest[1:]))
    is_dimension = isinstance(rest[0].thing, (int, tuple)) and rest[0].place is None
    if name in ("max", "min") and (is_dimension or "dim" in named):
        return None
    if name in ("add", "sub", "addcmul"):
        return added(first, term)
    if name in ("mul", "div"):
        return multiplied(first, rest[0], divides=name == "div")
    if name == "lerp":
        weight = opaque(rest[1:])
        return added(multiplied(first, weight), multiplied(rest[0], weight))
    if name in _MAXIMA | _MINIMA:
        return extreme(Use.MAX if name in _MAXIMA else Use.MIN, [first, *rest])
    if name in _SCATTERED_SUMS:
        return added(first, replace(opaque(rest), over=BatchReduction.SUM))
    if name in _SCATTERS:
        return indexed(first, opaque(rest), opaque(rest))
    if name in ("matmul", "mm") and first.is_transposed and first.needs and rest[0].needs:
        return replace(opaque([first, rest[0]]), over=BatchReduction.SUM)
    return None


def reduction_of(name: str) -> BatchReduction | None:
    """Return the reduction that the function ``name`` computes, or None if it is no known reduction."""
    return next((over for over, functions in _REDUCTIONS.items() if name in functions), None)


def dimension_of(arguments: Sequence[Term], named: Mapping[str, Term]) -> Term | None:
    """Return the argument that names the dimensions of a reduction, or None if there is no known one."""
    return named.get("dim") or named.get("axis") or next(iter(arguments[1:]), None)


def _reduction(name: str, arguments: Sequence[Term], named: Mapping[str, Term]) -> Term | None:
    over = reduction_of(name)
    if over is None or not arguments:
        return None
    first, result = arguments[0], opaque([*arguments, *named.values()])
    dimension = (dimension_of(arguments, named) or DATA).thing
    if first.over is not BatchReduction.EACH:  # the samples are gone already
        is_linear = {first.over, over} <= {BatchReduction.MEAN, BatchReduction.SUM}
        return replace(
            result, over=first.over if is_linear or first.over is over else BatchReduction.OTHER
        )
    return replace(result, over=over) if _has_batch(dimension) or name == "histc" else result


def _has_batch(dimension: object) -> bool:
    """Return whether a ``dim`` argument may include the batch dimension."""
    if isinstance(dimension, (tuple, range)):
        return 0 in dimension
    return not isinstance(dimension, int) or dimension == 0


def _text(term: Term) -> str:
    return term.thing if isinstance(term.thing, str) else ""


def _common(terms: Iterable[Term]) -> BatchReduction:
    overs = {term.over for term in terms if term.needs}
    if BatchReduction.EACH in overs or not overs:
        return BatchReduction.EACH
    return overs.pop() if len(overs) == 1 else BatchReduction.OTHER
