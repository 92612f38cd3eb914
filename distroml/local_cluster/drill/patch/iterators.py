"""Pure functions that find where a script makes the iterators that its steps advance with ``next``."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from distroml.local_cluster.drill.patch.loops import Nest
from distroml.local_cluster.drill.patch.sources import Mark, Source, nodes_in
from distroml.local_cluster.drill.patch.stacks import Frame
from distroml.runtime.script.inside.injected.drill.rounds import dotted

Holder = tuple[Frame, str]
"""A frame, and the name by which it knows an object."""


def advanced(nest: Nest, sources: Mapping[str, Source], *, with_passes: bool) -> list[Mark]:
    """Return the assignments to wrap for the iterators that the steps read. Those of every step come first.

    Args:
        with_passes: include the iterators of loaders. Only stored marks have these tracked from the script's start.
    """
    loop = nest.steps
    frames = [frame for frame in nest.stacks[0].frames if frame.file in sources]
    holders: dict[int | str, list[Holder]] = {}
    for frame in frames:
        for name, identity in frame.iterators.items():
            is_pass, file = name in frame.passes, frame.owners.get(name, ("", ""))[0]
            if (is_pass and not with_passes) or (
                frame.is_library and not (frame.loops or "." in name)
            ):
                continue
            holders.setdefault(identity, []).append((frame, name))
            if not is_pass and file in sources and file != frame.file:  # behind a method
                holders[identity].append((replace(frame, file=file), name))
    own = loop.frames[0]
    iterated = {own.iterators.get(dotted(node)) for part in loop.header for node in ast.walk(part)}
    passed = {own.iterators.get(name) for name in _arguments(loop.node)}
    always = {own.iterators.get(name) for name in _arguments(loop.node, is_sure=True)}
    later = (frame for stack in nest.stacks[1:] for frame in stack.frames)
    lasting = {identity for frame in later for identity in frame.iterators.values()}
    in_body = set(ast.walk(loop.node))
    ranked = []
    for identity, names in holders.items():
        is_read = identity in passed or any(_is_read(holder, sources) for holder in names)
        is_iterated = identity in iterated and isinstance(loop.node, ast.For)
        if not is_read or is_iterated or identity not in lasting:
            continue
        marks = _making(names, frames, sources)
        # An evaluation may make one anew each time, and so may each step.
        within = in_body if identity not in always else loop.node.body
        if not all(mark.node in within for mark in marks):
            is_for_training = any("train" in name.rpartition(".")[2] for _, name in names)
            ranked.append(((identity not in always, not is_for_training), marks))
    ranked.sort(key=lambda pair: pair[0])
    return list(dict.fromkeys(mark for _, marks in ranked for mark in marks))


def _arguments(node: ast.AST, *, is_sure: bool = False) -> Iterator[str]:
    """Yield the variables that calls below ``node`` get. With ``is_sure``, leave out calls under an ``if``."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Call):
            yield from map(dotted, (*child.args, *(keyword.value for keyword in child.keywords)))
            yield _advanced_by(child)
        part = ast.Expr(child.test) if is_sure and isinstance(child, ast.If) else child
        yield from _arguments(part, is_sure=is_sure)


def _advanced_by(node: ast.AST) -> str:
    match node:
        case ast.Call(func=ast.Name(id="next"), args=[iterator, *_]):
            return dotted(iterator)
        case ast.Call(func=ast.Attribute(value=iterator, attr="__next__")):
            return dotted(iterator)
    return ""


def _is_read(holder: Holder, sources: Mapping[str, Source]) -> bool:
    """Return whether the holder's file calls ``next`` on it or returns it, perhaps in a function that the loop calls."""
    frame, name = holder
    nodes = list(ast.walk(sources[frame.file].tree))
    returned = (dotted(node.value) for node in nodes if isinstance(node, ast.Return) and node.value)
    names = (*map(_advanced_by, nodes), *(returned if "." in name else ()))
    return any(_is_same(other, name) for other in names)


def _is_same(name: str, other: str) -> bool:
    """Return whether two names may be one variable, as ``self.batches`` and ``trainer.batches`` may."""
    return name == other or ("." in name and name.partition(".")[2] == other.partition(".")[2])


def _making(
    holders: list[Holder], frames: list[Frame], sources: Mapping[str, Source]
) -> list[Mark]:
    """Return the assignments that make an iterator.

    If several call ``iter`` on one loader, wrapping that loader covers them all.
    """
    marks = next(filter(None, (_assignments(holder, sources) for holder in holders)), [])
    loaders = {_iterated(mark) for mark in marks}
    if len(marks) > 1 and len(loaders) == 1 and (loader := loaders.pop()):
        for frame in reversed(frames):
            if len(made := _assignments((frame, loader), sources)) == 1:
                return made
    return marks


def _iterated(mark: Mark) -> str:
    match getattr(mark.node, "value", None):
        case ast.Call(func=ast.Name(id="iter"), args=[loader]):
            return dotted(loader)
    return ""


def _assignments(holder: Holder, sources: Mapping[str, Source]) -> list[Mark]:
    """Return the statements that assign the result of a call or a generator to the holder's variable."""
    frame, name = holder
    source = sources[frame.file]
    declarations = (node for node in ast.walk(source.tree) if isinstance(node, ast.Global))
    shared = [
        node
        for declaration in declarations
        if name in declaration.names
        for node in nodes_in(source.scope_of(declaration.lineno))
    ]
    scope = source.scope_of(frame.line)
    scopes = [ast.walk(source.tree)] if "." in name else [nodes_in(scope), nodes_in(source.tree)]
    for nodes in scopes:
        found = {
            node
            for node in (*nodes, *shared)
            if isinstance(node, ast.Assign | ast.AnnAssign)
            and isinstance(node.value, ast.Call | ast.GeneratorExp | ast.IfExp)
            for target in (node.targets if isinstance(node, ast.Assign) else [node.target])
            if _is_same(dotted(target), name)
        }
        if found:
            ordered = sorted(found, key=lambda node: node.lineno)
            return [Mark(frame.file, node, "batches") for node in ordered]
    return []
