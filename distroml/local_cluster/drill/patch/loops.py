"""Pure functions that choose, from the observed stacks, the loop over steps and the loop over epochs."""

from __future__ import annotations

import ast
import itertools
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from distroml.local_cluster.drill.patch.sources import (
    Function,
    Mark,
    NoPatch,
    Source,
    names_bound_in,
)
from distroml.local_cluster.drill.patch.stacks import Frame, Stack
from distroml.runtime.script.inside.injected.drill.rounds import dotted
from distroml.runtime.training.state.values.variables.user_code import FRAMEWORKS

Chain = tuple[tuple[int, str, int], ...]
"""The loops of a stack, outermost first: the index of each one's frame, its file and its line."""


@dataclass(frozen=True, eq=False)
class Loop:
    """A loop around the updates, with what its frame held at each of them."""

    node: ast.For | ast.While
    depth: int
    """The index of its frame in the stacks."""
    frames: list[Frame]
    targets: list[str]
    """The variables by which its rounds can be told apart. A ``while`` loop has none."""
    makes_optimizer: bool

    @property
    def place(self) -> str:
        return f"{self.frames[0].file}:{self.node.lineno}"

    @property
    def header(self) -> list[ast.expr]:
        node = self.node
        return [node.target, node.iter] if isinstance(node, ast.For) else [node.test]

    @property
    def has_one_round(self) -> bool:
        return _length(self) == 1

    def is_within(self, other: Loop) -> bool:
        return (self.depth, self.node.lineno) > (other.depth, other.node.lineno)

    def mark(self, function: Function) -> Mark:
        return Mark(self.frames[0].file, self.node, function)

    def values(self, update: int) -> list[int | str | None]:
        return [self.frames[update].values.get(name) for name in self.targets]


class Nest(NamedTuple):
    """The loops to mark."""

    epochs: list[Loop]
    """The loops around the steps, outermost first."""
    steps: Loop
    stacks: list[Stack]
    """The stacks at the updates in these loops."""
    unmarked: list[Loop]
    """The other loops around the steps that may go round."""


def choose(stacks: Sequence[Stack], sources: Mapping[str, Source]) -> Nest:
    """Choose the loops to mark.

    Raises:
        NoPatch: no loop leads from step to step, or a framework has it.
    """
    updates, loops, real = _observed(stacks, sources)
    if not real:
        raise NoPatch("No 'for' or 'while' statement was seen to lead from one step to the next.")
    *outer, steps = real
    if _is_of_framework(steps):
        package = steps.frames[0].package
        raise NoPatch(f"The loop over steps belongs to {package}, and not to the script.")
    # A drill may be over before the first epoch is.
    others = [loop for loop in loops[: loops.index(steps)] if _may_go_round(loop, steps)]
    likely = [
        loop
        for loop in others
        if _names_epochs(loop) or not (loop.makes_optimizer or _is_over_words(loop))
    ]
    epochs = [loop for loop in loops if loop in outer or loop in likely]
    unmarked = [loop for loop in others if loop not in epochs and not loop.has_one_round]
    return Nest(epochs, steps, updates, unmarked)


def rounds(stacks: Sequence[Stack], sources: Mapping[str, Source]) -> dict[str, list[int]]:
    """Return the steps that have begun a later round of a loop around the loop over steps, by that loop's place.

    A ``while`` loop shows its rounds only by the index of the loop over steps, which begins again.
    """
    updates, loops, real = _observed(stacks, sources)
    outer = loops[: loops.index(real[-1])] if real else []
    found: dict[str, list[int]] = {}
    for update in range(1, len(updates)) if outer else ():
        turned = (loop for loop in outer if loop.values(update) != loop.values(update - 1))
        hiding = (loop for loop in reversed(outer) if not loop.targets)
        match real[-1].values(update), real[-1].values(update - 1):
            case [int(index)], [int(before)] if index < before:
                loop = next(itertools.chain(turned, hiding), None)
            case _:
                loop = next(turned, None)
        if loop is not None:
            found.setdefault(loop.place, []).append(updates[update].step)
    return found


def _observed(
    stacks: Sequence[Stack], sources: Mapping[str, Source]
) -> tuple[list[Stack], list[Loop], list[Loop]]:
    """Return the usual updates, the loops around them, and those of the loops that have gone round."""
    updates, chain = _usual_updates(stacks)
    around_making = {
        link for stack in stacks if stack.optimizer is None for link in _chain_of(stack)
    }
    loops = _loops(chain, updates, around_making, sources)
    turning = {_turning(loops, update) for update in range(1, len(updates))}
    return updates, loops, [loop for loop in loops if loop in turning]


def _chain_of(stack: Stack) -> Chain:
    frames = enumerate(stack.frames)
    return tuple((depth, frame.file, line) for depth, frame in frames for line in frame.loops)


def _usual_updates(stacks: Sequence[Stack]) -> tuple[list[Stack], Chain]:
    """Return one optimizer's updates at its usual place, and the loops that all optimizers' usual places are in.

    That leaves out a warm-up before the loop, and a loop in which only a critic takes several steps.
    """
    updates = [stack for stack in stacks if stack.optimizer is not None]
    counts = Counter((stack.optimizer, _chain_of(stack)) for stack in reversed(updates))
    usual: dict[int | None, Chain] = {}
    for (optimizer, chain), _ in counts.most_common():
        if chain:
            usual.setdefault(optimizer, chain)
    if not usual:
        return [], ()
    shared = itertools.takewhile(
        lambda links: len(set(links)) == 1, zip(*usual.values(), strict=False)
    )
    first = next(iter(usual.items()))
    chosen = [stack for stack in updates if (stack.optimizer, _chain_of(stack)) == first]
    return chosen, tuple(links[0] for links in shared)


def _loops(
    chain: Chain,
    updates: list[Stack],
    around_making: set[tuple[int, str, int]],
    sources: Mapping[str, Source],
) -> list[Loop]:
    loops: list[Loop] = []
    for depth, file, line in reversed(chain):
        node = _loop_at(sources[file], file, line)
        frames = [stack.frames[depth] for stack in updates]
        inner = loops[0] if loops and loops[0].depth == depth else None
        overwritten = set(names_bound_in(inner.node)) if inner else set()
        targets = [name for name in _targets(node) if name not in overwritten]
        if not any(frames[0].values.get(name) == "optimizer" for name in targets):
            loops.insert(
                0, Loop(node, depth, frames, targets, (depth, file, line) in around_making)
            )
    return loops


def _loop_at(source: Source, file: str, line: int) -> ast.For | ast.While:
    for node in ast.walk(source.tree):
        if isinstance(node, ast.For | ast.While) and node.lineno == line:
            return node
    raise NoPatch(f"{file} is not what the program ran: it has no loop in line {line}.")


def _targets(loop: ast.For | ast.While) -> list[str]:
    """Return the variables that a loop assigns, or only its index if it has one that its body leaves alone."""
    match loop:
        case ast.While():
            return []
        case ast.For(
            target=ast.Tuple(elts=[ast.Name(id=index), *_]),
            iter=ast.Call(func=ast.Name(id="enumerate")),
        ) if index not in _bound_in_body(loop):
            return [index]
    return _variables_in(loop.target)


def _variables_in(node: ast.AST) -> list[str]:
    if name := dotted(node):
        return [name]
    return [name for child in ast.iter_child_nodes(node) for name in _variables_in(child)]


def _bound_in_body(loop: ast.For | ast.While) -> set[str]:
    return set(names_bound_in(ast.Module(loop.body, [])))


def _turning(loops: Sequence[Loop], update: int) -> Loop | None:
    """Return the loop that has gone round just before an update.

    It is the outermost one with another item. If none shows one, it is the innermost one that may hide it.
    """
    changed = (loop for loop in loops if loop.values(update) != loop.values(update - 1))
    hiding = (loop for loop in reversed(loops) if _may_hide_round(loop, update))
    return next(itertools.chain(changed, hiding), None)


def _may_hide_round(loop: Loop, update: int) -> bool:
    now, before = loop.frames[update].values, loop.frames[update - 1].values
    if isinstance(loop.node, ast.While):
        values = [(now.get(name), before.get(name)) for name in _variables_in(loop.node.test)]
        return not values or not all(type(new) is int and new == old for new, old in values)
    if _length(loop) == 1:
        return False
    if set(loop.targets) <= _bound_in_body(loop.node):
        return True
    # A loader may fill the same tensors again.
    return not any(type(value) is int for value in loop.values(update)) and not _is_over_words(loop)


def _is_of_framework(loop: Loop) -> bool:
    return loop.frames[0].package in FRAMEWORKS and loop.frames[0].is_library


def _may_go_round(loop: Loop, steps: Loop) -> bool:
    if _is_of_framework(loop) or (loop.frames[0].is_library and not steps.frames[0].is_library):
        return False
    return _length(loop) != 1 or _names_epochs(loop)


def _names_epochs(loop: Loop) -> bool:
    return any("epoch" in name.lower() for part in loop.header for name in _variables_in(part))


def _is_over_words(loop: Loop) -> bool:
    """Return whether the loop's item is a string, such as the name of a phase, that the source lists."""
    is_word = any(str(value).startswith(("'", '"')) for value in loop.values(0))
    return is_word and (_length(loop) is not None or "phase" in "".join(loop.targets))


def _length(loop: Loop) -> int | None:
    """Return the number of a loop's rounds, if its header shows it."""
    frame = loop.frames[0]

    def number(node: ast.expr) -> object:
        return node.value if isinstance(node, ast.Constant) else frame.values.get(dotted(node))

    def length(node: ast.expr) -> int | None:
        match node:
            case ast.List(elts=items) | ast.Tuple(elts=items):
                return None if any(isinstance(item, ast.Starred) for item in items) else len(items)
            case ast.Call(func=ast.Name(id="range"), args=[*arguments]):
                bounds = [value for value in map(number, arguments) if type(value) is int]
                is_known = len(bounds) == len(arguments) < 3
                return bounds[-1] - sum(bounds[:-1]) if is_known else None
            case ast.Call(func=ast.Name(id="enumerate" | "tqdm"), args=[inner, *_]):
                return length(inner)
            case ast.Call(func=ast.Attribute(value=inner, attr="items" | "keys" | "values")):
                return length(inner)
        return frame.lengths.get(dotted(node))

    return length(loop.node.iter) if isinstance(loop.node, ast.For) else None
