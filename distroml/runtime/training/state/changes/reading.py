"""An abstract interpreter that finds the attributes that a function and its callees change.

Both branches of an ``if`` are read, and the body of a loop once. Calls of layers are not followed: each layer is read by itself.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from inspect import signature
from itertools import chain, repeat
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from torch import Tensor, nn

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.changes import doubts, source, terms
from distroml.runtime.training.state.changes.source import UNKNOWN
from distroml.runtime.training.state.changes.terms import (
    ANY_OWNER,
    DATA,
    BatchDependence,
    BatchReduction,
    Doubt,
    Key,
    Reach,
    Term,
    Use,
)

MAX_DEPTH = 6
"""The maximum depth of nested calls to analyze."""
MAX_CALLS = 200
"""The maximum total number of calls to analyze from one entry point."""
DIST = Term(thing=object())
"""The abstract value of the ``dist`` argument."""
_OF_DIST = {
    "rank": DATA, "shard": DATA, "local_rank": DATA, "samples": terms.COUNT, "world_size": Term(BatchDependence.SHAPE, BatchReduction.OTHER),
}  # fmt: skip
_OPERATORS: dict[type, str] = {
    ast.Add: "add", ast.Sub: "sub", ast.Mult: "mul", ast.Div: "div", ast.BitOr: "bitwise_or", ast.BitAnd: "bitwise_and",
    ast.MatMult: "matmul",
}  # fmt: skip
_GROWING = ("append", "appendleft", "extend", "insert")
_OF_COLLECTIONS = (*_GROWING, "pop", "popleft", "clear", "update")
_REPEATABLE = (
    "modules", "named_modules", "children", "parameters", "named_parameters", "enumerate", "isinstance", "partial", "append",
    "print", "getLogger", "debug", "info", "warn", "warning", "format", "len", "str", "type",
    "size", "arange", "linspace", "ones", "zeros", "full", "eye", "tril", "triu", "outer", "cos", "sin", "exp",
)  # fmt: skip
"""Functions with which setup code commonly finds layers, logs and builds tables. A new worker may call them again."""
_CALLING = ("checkpoint", "step", "apply")
"""Functions that call their first argument with the remaining arguments."""
_UNREPEATABLE = ("time", "posix", "os", "datetime", "uuid")
_RANDOM = ("rand", "normal", "uniform", "bernoulli", "multinomial")
_COLLECTIONS = (list, tuple, dict, nn.ModuleList, nn.Sequential)
_COLLECTIVE = re.compile("all_?reduce|all_?gather|reduce_scatter")
_NUMBER_OF_RANKS = re.compile(
    r"(\b|_)(world|world_size|workers|replicas|ranks|gpus)\b", re.IGNORECASE
)
_EXCHANGED = Reach.ALL_RANKS | Reach.MAYBE_ALL_RANKS


class Call(NamedTuple):
    """A method call on an object that the analysis cannot identify."""

    name: str
    arguments: Sequence[Term]
    is_late: bool
    is_conditional: bool


@dataclass(eq=False)
class _Inner:
    """A function that is defined within another one."""

    definition: source.Definition
    within: FunctionType
    names: dict[str, Term]


@dataclass(eq=False)
class Findings:
    """The attribute reads and writes found by analyzing one function."""

    early: dict[Key, Term] = field(default_factory=dict)
    """The values written up to ``dist.backward``, or up to the end of a function that does not call it."""
    late: dict[Key, Term] = field(default_factory=dict)
    """The values written after ``dist.backward``."""
    used: set[Key] = field(default_factory=set)
    """The attributes whose previous value affects the outputs or the loss."""
    conditional: set[Key] = field(default_factory=set)
    """The attributes that are assigned only on some branches."""
    after_return: set[Key] = field(default_factory=set)
    """The attributes that are assigned after a possible early ``return``."""
    guarded: dict[Key, set[Key | None]] = field(default_factory=dict)
    """The assignments that a condition on each attribute guards. None stands for a hook registration."""
    hook_guards: set[Key] = field(default_factory=set)
    """The attributes that decide, by a branch or an early ``return``, whether a hook is registered."""
    effects: dict[Key, set[Key | None]] = field(default_factory=dict)
    """The other writes that each attribute decides on in these ways. None stands for any unknown write or call."""
    owners: dict[int, object] = field(default_factory=dict)
    late_objects: list[object] = field(default_factory=list)
    """The modules that the code after ``dist.backward`` names."""
    calls: list[Call] = field(default_factory=list)
    exchanges: bool = False
    """Whether the function exchanges anything other than gradients with other ranks."""
    takes_group: bool = False
    """Whether it uses ``dist.group``, whose collectives the runtime cannot tell from its own."""
    fed_from_all_ranks: set[int] = field(default_factory=set)
    """The ids of the layers whose input is the result of a collective."""
    reduced: set[Key] = field(default_factory=set)
    """The attributes that are passed to a collective or multiplied by the number of workers."""
    positions: set[Key] = field(default_factory=set)
    """The attributes that serve as a slice start or write index, or are written by position in the batch."""
    bounds: set[Key] = field(default_factory=set)
    """The attributes that are compared by order, as with ``<``."""
    handed_on: set[Key] = field(default_factory=set)
    """The attributes that are passed to a function without source, which may change them."""
    layer: nn.Module | None = None
    """The layer in whose call the function runs."""


def updated(key: Key) -> Key:
    """Return the key that denotes an attribute after a batch-dependent update."""
    return key[0], f"{key[1]}'"


def _name_of(operator: ast.operator) -> str:
    return _OPERATORS.get(type(operator), doubts.OPERATOR)


def _registers_hook(name: str) -> bool:
    return name.startswith("register_") and name.endswith("hook")


def _asked(key: Key) -> Key:
    """Return the key that denotes an attribute used only in a branch condition."""
    return key[0], f"{key[1].removesuffix('?')}?"


def sources(keys: Iterable[Key]) -> set[Key]:
    """Return a term's ``uses`` keys, treating a use in a branch condition like any other use."""
    return {(owner, name.removesuffix("?")) for owner, name in keys}


def attributes(keys: Iterable[Key]) -> set[Key]:
    """Return the attributes that ``keys`` refer to, without the suffixes for updated values and branch conditions."""
    return {(owner, name.rstrip("'?")) for owner, name in keys}


def read(
    function: Callable[..., Any], arguments: Sequence[Term], *, is_late: bool = False
) -> Findings:
    """Statically analyze which attributes a call of ``function`` reads and writes.

    Args:
        arguments: the abstract values of the first parameters. The remaining ones are treated as batch data.
        is_late: whether the call happens after ``dist.backward``.
    """
    reader = _Reader(is_late)
    try:
        returned = reader.follow(function, arguments, {}, rest=DATA)
    except Exception as error:  # the user's objects may raise anything when they are inspected
        say(f"Could not read what {function!r} changes: {type(error).__name__}: {error}")
        return Findings()
    if not reader.is_late:
        reader.found.used |= (returned or DATA).uses.keys()
    (reader.found.late if reader.is_late else reader.found.early).update(reader.stored)
    reader.found.used = sources(reader.found.used)
    return reader.found


class _Reader:
    """The abstract interpreter, which evaluates syntax trees to ``Term`` values and records ``Findings``."""

    def __init__(self, is_late: bool) -> None:
        self.found, self.is_late = Findings(), is_late
        self.stored: dict[Key, Term] = {}
        self._names: dict[str, Term] = {}
        self._stack: list[FunctionType] = []
        self._returned: list[Term] = []
        self._conditions: list[Term] = []
        self._exit_guards: set[Key] = set()
        """The attributes on which an earlier ``return`` of this function or its callers depends."""
        self._is_for_each_sample = False
        self._caller_may_have_returned = False
        self._calls_left = MAX_CALLS
        self._reach = Reach.OWN
        """Whether any operand evaluated so far in this expression or statement includes data from other ranks."""
        self._exchanged: set[object] = set()
        """The ``memory`` that a collective may have changed in place."""
        self._discarded: set[ast.expr] = set()
        """The expressions that are evaluated only for their effects."""

    def follow(
        self, called: object, arguments: Sequence[Term], named: dict[str, Term], rest: Term
    ) -> Term | None:
        """Analyze a call and return the term of its result, or None if the callee cannot be analyzed."""
        if isinstance(called, partial):
            first = [Term(thing=item) for item in called.args]
            more = {name: Term(thing=item) for name, item in called.keywords.items()}
            return self.follow(called.func, [*first, *arguments], more | named, rest)
        function, bound = source.function_of(called)
        definition, closure = None, {}
        if isinstance(called, _Inner):
            function, definition, closure = called.within, called.definition, called.names
        elif function is not None and function not in self._stack:
            definition = source.definition_of(function)
        if not (function and definition and self._calls_left) or len(self._stack) >= MAX_DEPTH:
            return None
        self._calls_left -= 1
        positional = [*([] if bound is UNKNOWN else [Term(thing=bound)]), *arguments]
        named = named if isinstance(called, _Inner) else _objects_by_default(function) | named
        outer = self._names, self._returned, self._caller_may_have_returned, {*self._exit_guards}
        self._caller_may_have_returned = self._may_have_returned
        self._names, self._returned = closure | _bind(definition.args, positional, named, rest), []
        self._stack.append(function)
        if isinstance(definition, ast.Lambda):
            self._returned.append(self._term(definition.body))
        else:
            self._block(definition.body)
        result, *others = self._returned or [Term()]
        for other in others:
            result = terms.either(result, other)
        self._stack.pop()
        self._names, self._returned, self._caller_may_have_returned, self._exit_guards = outer
        return result

    @property
    def _may_have_returned(self) -> bool:
        return self._caller_may_have_returned or bool(self._returned)

    # --- statements --------------------------------------------------------------------------------------------

    def _block(self, statements: Iterable[ast.stmt]) -> None:
        outer = self._reach
        for statement in statements:
            self._reach = Reach.OWN
            self._statement(statement)
        self._reach = outer

    def _statement(self, node: ast.stmt) -> None:
        match node:
            case ast.Assign(targets, value):
                term = self._term(value)
                for target in targets:
                    self._assign(target, term)
            case ast.AnnAssign(target=target, value=ast.expr() as value):
                self._assign(target, self._term(value))
            case ast.AugAssign(target, operator, value):
                self._augment(target, _name_of(operator), self._term(value))
            case ast.Return(ast.expr() as value):
                self._returned.append(self._under_conditions(self._term(value)))
            case ast.Return():
                self._returned.append(Term())
            case ast.Expr(value):
                self._discarded.add(value)
                self._term(value)
            case ast.FunctionDef(name):
                self._names[name] = Term(thing=_Inner(node, self._stack[-1], self._names))
            case ast.If(test, body, orelse):
                self._branch(test, body, orelse)
            case ast.For(target, over, body, orelse):
                self._loop(target, over, lambda: self._block(body))
                self._skip(*orelse)
            case ast.With(items, body):
                self._skip(*items)
                self._block(body)
            case ast.While(test, body, orelse):
                self._skip(test)
                self._block(body)
                self._skip(*orelse)
            case ast.Try(body, handlers, orelse, last):
                self._block([*body, *orelse, *last])
                self._skip(*handlers)
            case _:
                self._skip(node)

    def _skip(self, *nodes: ast.AST) -> None:
        """Doubt the variables that are assigned in code which is not read."""
        for node in chain.from_iterable(map(ast.walk, nodes)):
            match node:
                case ast.Name(name, ast.Store()) | ast.MatchAs(name=str() as name):
                    self._names[name] = doubts.add(self._names.get(name, Term()), Doubt.VALUE)

    def _augment(self, target: ast.expr, operation: str, operand: Term) -> None:
        old = self._term(target)
        self._note_effect(old.place)
        if isinstance(target, ast.Subscript) and operation == "add":
            whole, index = self._term(target.value), self._term(target.slice)
            if index.needs is BatchDependence.VALUES and (
                operand.needs or self._is_for_each_sample
            ):
                new = doubts.call("index_add", [whole, index, operand], {})
                self._change(target.value, whole, new)
                return
        if old.place and operation == "add" and self._is_for_each_sample and not operand.needs:
            # The loop may be over samples, or over anything else.
            operand = Term(BatchDependence.SHAPE, BatchReduction.OTHER)
        new = doubts.call(operation, [old, operand], {})
        new = replace(new, reach=self._reach, memory=old.memory)
        if isinstance(target, ast.Name) and (old.place and not isinstance(old.thing, (int, float))):
            self._change(target, old, new)
        else:
            self._assign(target, new)

    def _branch(self, test: ast.expr, body: list[ast.stmt], orelse: list[ast.stmt]) -> None:
        condition = self._term(test)
        is_training = isinstance(test, ast.Attribute) and test.attr == "training"
        if is_training or (not orelse and self._picks_layers(test)):
            self._block(body)
            return
        names, stored, was_late = dict(self._names), dict(self.stored), self.is_late
        self._conditions.append(condition)
        self._block(body)
        first_names, first_stored, self._names = self._names, self.stored, names
        self.stored = stored if self.is_late == was_late else {}
        self._block(orelse)
        self._conditions.pop()
        if isinstance(body[-1], ast.Return):
            self._exit_guards |= sources(condition.uses)
        for name, term in first_names.items():
            self._names[name] = terms.either(term, self._names.get(name, term))
        self.found.conditional |= first_stored.keys() ^ self.stored.keys()
        for key, term in first_stored.items():
            self.stored[key] = terms.either(term, self.stored.get(key, term))

    def _picks_layers(self, test: ast.expr) -> bool:
        """Return whether a condition only selects layers, like ``isinstance(layer, Cell)``, and so never varies."""
        match test:
            case ast.Call(ast.Name("isinstance" | "hasattr"), [ast.Name() as asked, _]):
                term = self._term(asked)
                return term.thing is UNKNOWN and not (term.needs or term.place)
        return False

    def _loop(self, target: ast.expr, over: ast.expr, body: Callable[[], object]) -> None:
        whole, before = self._term(over), self._is_for_each_sample
        self._assign(target, _element(whole, None))
        is_data = whole.needs is BatchDependence.VALUES and whole.over is BatchReduction.EACH
        self._is_for_each_sample |= is_data or whole.over is BatchReduction.SUM
        body()
        self._is_for_each_sample = before

    def _assign(self, target: ast.expr, term: Term) -> None:
        match target:
            case ast.Name(name):
                self._names[name] = self._under_conditions(term)
            case ast.Tuple(targets) | ast.List(targets):
                for element, item in zip(targets, chain(term.items, repeat(term)), strict=False):
                    self._assign(element, item)
            case ast.Attribute(inner, "data"):
                self._change(inner, self._term(inner), term)
            case ast.Attribute(inner, name):
                self._store(self._key(self._term(inner), name), term)
            case ast.Subscript(inner, index):
                old, at = self._term(inner), self._term(index)
                if term.is_per_sample and at.needs is not BatchDependence.VALUES:
                    self.found.positions |= attributes(at.uses)
                    self.found.positions |= {old.place} if at.needs and old.place else set()
                is_all = ast.unparse(index) in (":", "...")
                self._change(inner, old, term if is_all else terms.indexed(old, at, term))
                if isinstance(at.thing, str) and at.thing == "lr":
                    self.found.used |= self._under_conditions(term).uses.keys()
            case _:
                self._skip(target)

    def _change(self, node: ast.expr, old: Term, new: Term) -> Term:
        """Record an in-place change of ``node`` from ``old`` to ``new``, and return the updated term."""
        changed = replace(
            new, place=old.place, thing=old.thing, reach=self._reach, memory=old.memory
        )
        self._store(old.place, new)
        if isinstance(node, ast.Name):
            self._names[node.id] = changed
        return changed

    def _store(self, key: Key | None, term: Term) -> None:
        self._note_effect(key)
        if key is None or (term.uses == {key: Use.SAME} and not term.needs):
            return
        self._note_guarded(key)
        if self._may_have_returned:
            self.found.after_return.add(key)
        if not self._conditions:
            self.found.conditional.discard(key)
        if any(
            condition.needs is BatchDependence.VALUES and condition.over is not BatchReduction.EACH
            for condition in self._conditions
        ):
            # The branch depends on a batch statistic.
            over = term.over if term.needs else BatchReduction.OTHER
            term = replace(term, needs=BatchDependence.VALUES, over=over)
        self.stored[key] = replace(term.copy, place=key, reach=self._reach)

    def _note_guarded(self, key: Key | None) -> None:
        for condition in self._conditions:
            for guard in sources(condition.uses):
                self.found.guarded.setdefault(guard, set()).add(key)

    def _note_hook(self, arguments: list[Term]) -> None:
        """Record the attributes that decide whether a hook is registered on the first of ``arguments``."""
        if arguments and arguments[0].needs and arithmetic_flags.keeps_caches_whole():
            self._note_effect(None)  # a hook on an activation ends with the pass
        else:
            self._note_guarded(None)
            self.found.hook_guards |= self._deciding

    def _note_effect(self, key: Key | None) -> None:
        for guard in self._deciding:
            self.found.effects.setdefault(guard, set()).add(key)

    @property
    def _deciding(self) -> set[Key]:
        """The attributes that decide whether the current statement runs."""
        return self._exit_guards.union(*(sources(condition.uses) for condition in self._conditions))

    def _under_conditions(self, term: Term) -> Term:
        uses = {_asked(key): Use.OTHER for condition in self._conditions for key in condition.uses}
        return replace(term, uses={**uses, **term.uses}) if uses else term

    def _key(self, owner: Term, name: str) -> Key | None:
        if owner.needs or isinstance(owner.thing, (type, ModuleType, Tensor)):
            return None
        if owner.thing is UNKNOWN or owner.thing is None:
            return ANY_OWNER, name
        self.found.owners[id(owner.thing)] = owner.thing
        return id(owner.thing), name

    # --- expressions -------------------------------------------------------------------------------------------

    def _term(self, node: ast.expr) -> Term:
        outer, self._reach = self._reach, Reach.OWN
        term = self._evaluate(node)
        term = self._with_reach(node, term)
        self._reach |= outer
        if self.is_late and isinstance(term.thing, nn.Module):
            self.found.late_objects.append(term.thing)
        return term

    def _with_reach(self, node: ast.expr, term: Term) -> Term:
        """Annotate ``term`` with whether its operands include other ranks' data, and with a token for alias tracking."""
        self._reach |= term.reach
        if term.needs and not self._exchanged.isdisjoint(term.memory):
            self._reach |= Reach.MAYBE_ALL_RANKS
        if isinstance(node, ast.Name) or term is DIST or not (term.needs or self._reach):
            return term
        memory = term.memory.union(*(item.memory for item in term.items))
        return replace(term, reach=self._reach, memory=memory or frozenset([object()]))

    def _evaluate(self, node: ast.expr) -> Term:
        match node:
            case ast.Constant(value):
                return Term(thing=value)
            case ast.UnaryOp(ast.USub(), ast.Constant(int() as value)):
                return Term(thing=-value)
            case ast.Name(name):
                return self._names.get(name) or Term(thing=source.outer_name(self._stack[-1], name))
            case ast.Attribute(inner, name):
                return self._attribute(self._term(inner), name)
            case ast.Subscript(inner, index):
                whole, at = self._term(inner), self._term(index)
                return doubts.add(_element(whole, at), doubts.of_subscript(whole, at, index))
            case ast.BinOp(left, operator, right):
                both = [self._term(left), self._term(right)]
                if both[0].is_per_sample and self._exchanged.isdisjoint(both[0].memory):
                    self._reach = both[0].reach  # it has the rows of the left operand
                if isinstance(operator, ast.Mult):
                    self._note_factor(left, both[1])
                    self._note_factor(right, both[0])
                return self._operate(_name_of(operator), both, {})
            case ast.IfExp(test, body, orelse):
                uses = dict.fromkeys(map(_asked, self._term(test).uses), Use.OTHER)
                term = terms.either(self._term(body), self._term(orelse))
                return replace(term, uses={**uses, **term.uses})
            case ast.Compare(left, [ast.Is() | ast.IsNot()]):
                return Term(uses=terms.opaque([self._term(left)]).uses)
            case ast.Tuple(elements) | ast.List(elements):
                items = tuple(map(self._term, elements))
                numbers = tuple(item.thing for item in items if isinstance(item.thing, int))
                thing = numbers if len(numbers) == len(items) else UNKNOWN
                return replace(terms.opaque(items), items=items, thing=thing)
            case ast.Call():
                return self._call(node)
            case ast.ListComp() | ast.GeneratorExp() | ast.SetComp() | ast.DictComp():
                for generator in node.generators:
                    self._loop(generator.target, generator.iter, lambda: None)
                return self._term(node.value if isinstance(node, ast.DictComp) else node.elt)
            case ast.Lambda():
                return Term(thing=_Inner(node, self._stack[-1], self._names))
            case ast.NamedExpr(target):
                self._skip(target)
        inner_nodes = (child for child in ast.iter_child_nodes(node) if isinstance(child, ast.expr))
        parts = [self._term(child) for child in inner_nodes]
        if (
            isinstance(node, ast.Slice)
            and node.lower
            and parts[0].needs is not BatchDependence.VALUES
        ):
            self.found.positions |= attributes(parts[0].uses)
        if isinstance(node, ast.Compare) and isinstance(
            node.ops[0], ast.Lt | ast.LtE | ast.Gt | ast.GtE
        ):
            self.found.bounds |= attributes(terms.opaque(parts).uses)
        contents = parts if isinstance(node, ast.Dict) else []
        memory = frozenset(token for part in contents for token in part.memory)
        return replace(terms.opaque(parts), memory=memory)

    def _note_factor(self, factor: ast.expr, other: Term) -> None:
        """Record a multiplication by the number of workers, which estimates a sum over all of them."""
        is_count = other.over is BatchReduction.SUM or not other.needs
        if is_count and _NUMBER_OF_RANKS.search(getattr(factor, "attr", getattr(factor, "id", ""))):
            self._reach |= Reach.TIMES_RANKS
            self.found.reduced |= {key for key, use in other.uses.items() if use in terms.LINEAR}

    def _attribute(self, owner: Term, name: str) -> Term:
        if owner.thing is DIST.thing:
            self.found.exchanges |= name == "group"
            self.found.takes_group |= name == "group"
            return _OF_DIST.get(name, Term())
        thing = (
            UNKNOWN if isinstance(owner.thing, Tensor) else source.attribute_of(owner.thing, name)
        )
        if thing is UNKNOWN and name in (
            "data",
            "values",
            "T",
            "mT",
            "shape",
            "dtype",
            "device",
            "ndim",
        ):
            return doubts.call(name, [owner], {})
        if isinstance(thing, property) and thing.fget and not source.is_library(type(owner.thing)):
            return self.follow(thing.fget, [owner], {}, Term()) or Term()
        key = self._key(owner, name)
        if key is None or isinstance(thing, (nn.Module, type, FunctionType, MethodType)):
            return replace(terms.opaque([owner]), thing=thing)
        if key in self.stored:
            old = {key: Use.SCALED} if key in self.found.conditional else {}  # by 0 or by 1
            new = self.stored[key]
            mark = {updated(key): Use.OTHER} if new.needs else {}
            return replace(new, thing=thing, uses={**old, **new.uses, **mark})
        return Term(uses={key: Use.SAME}, place=key, thing=thing)

    def _operate(self, name: str, arguments: list[Term], named: dict[str, Term]) -> Term:
        if name.startswith(_RANDOM) and not self.is_late and "generator" not in named:
            return replace(DATA, over=BatchReduction.OTHER)  # each shard draws its own
        return doubts.call(name, arguments, named)

    def _call(self, node: ast.Call) -> Term:
        if "grad" in getattr(node.func, "attr", getattr(node.func, "id", "")).split("_"):
            named_before = list(self.found.late_objects)
            term = self._any_call(node)
            self.found.late_objects = named_before  # clipping and clearing read no weights
            return term
        return self._any_call(node)

    def _arguments(self, node: ast.expr) -> Sequence[Term]:
        """Return the terms of one call argument, expanding the ``*args`` that a ``train_step`` wrapper forwards."""
        if not isinstance(node, ast.Starred):
            return [self._term(node)]
        term = self._term(node.value)
        is_forwarded = any(item is DIST for item in term.items)
        return term.items if is_forwarded else [doubts.rearranged(terms.opaque([term]))]

    def _any_call(self, node: ast.Call) -> Term:
        arguments = [term for argument in node.args for term in self._arguments(argument)]
        named = {keyword.arg or "**": self._term(keyword.value) for keyword in node.keywords}
        if isinstance(node.func, ast.Attribute):
            name, owner = node.func.attr, self._term(node.func.value)
            is_unknown = owner.thing is UNKNOWN or owner.thing is None  # as self.dist is
            if owner.thing is DIST.thing or (name == "backward" and is_unknown and arguments):
                return self._exchange(name, node, [*arguments, *named.values()])
            called = self._method(node.func.value, owner, name)
            if owner.thing is UNKNOWN and not owner.needs and not hasattr(Tensor, name):
                may_be_left = bool(self._conditions) or (self.is_late and self._may_have_returned)
                self.found.calls.append(Call(name, arguments, self.is_late, may_be_left))
        else:
            name, owner = getattr(node.func, "id", ""), None
            called = self._term(node.func).thing
        everything = [*arguments, *named.values()]
        if self._is_worth_following(called, everything):
            returned = self.follow(called, arguments, named, terms.opaque(everything))
            if returned is not None:
                return returned
        if name in _CALLING and arguments and self._is_worth_following(arguments[0].thing, []):
            rest = terms.opaque(arguments[1:])
            return self.follow(arguments[0].thing, arguments[1:], {}, rest) or rest
        self._note_unread_call(node, name, called, everything)
        if not (_registers_hook(name) or name in _REPEATABLE):
            self._note_effect(None)
        if isinstance(called, nn.Module):
            self.found.late_objects += [called] * self.is_late
            # A layer returns the samples first, just as it is taken to get them.
            inputs = terms.opaque(everything)
            outputs = terms.call(type(called).__name__.lower(), [inputs], {})
            return doubts.add(outputs, inputs.doubts)
        if getattr(called, "__module__", None) in _UNREPEATABLE:
            return replace(DATA, over=BatchReduction.OTHER)
        nodes = list(node.args)
        if owner is not None and not isinstance(owner.thing, ModuleType):
            assert isinstance(node.func, ast.Attribute)
            arguments, nodes = [owner, *arguments], [node.func.value, *nodes]
        if (called is max or called is min) and len(arguments) > 1:
            name += "imum"
        if called is sum:  # of samples, or of tensors that each hold all of them
            arguments = [*map(doubts.rearranged, arguments)]
        return self._builtin(name, nodes, arguments, named)

    def _note_unread_call(
        self, node: ast.Call, name: str, called: object, arguments: list[Term]
    ) -> None:
        """Record what a call that is not analyzed may do to its arguments."""
        if isinstance(called, nn.Module):
            if arguments and arguments[0].reach & _EXCHANGED:
                self.found.fed_from_all_ranks.update(map(id, called.modules()))
            return
        if isinstance(called, FunctionType) and source.is_torch(called):
            return  # an adapter has no default process group, so torch's collectives never run
        is_unread = self._is_worth_following(called, [])
        if is_unread and node in self._discarded:
            tensors = (
                argument
                for argument in arguments
                if isinstance(argument.thing, Tensor) and not argument.thing.requires_grad
            )
            self.found.handed_on |= {argument.place for argument in tensors if argument.place}
        is_collective = bool(_COLLECTIVE.search(name))
        is_builtin = any(hasattr(kind, name) for kind in (Tensor, list, dict))
        is_unknown = (called is UNKNOWN or called is None) and not is_builtin
        gets_sum = any(argument.over is BatchReduction.SUM for argument in arguments)
        gets_dist = any(argument.thing is DIST.thing for argument in arguments)
        if is_collective or is_unread or gets_dist or (is_unknown and gets_sum):
            self._note_collective(name, arguments, Reach.MAYBE_ALL_RANKS)

    def _note_collective(self, name: str, arguments: list[Term], reach: Reach) -> None:
        """Record that a call combines, or may combine, ``arguments`` across ranks."""
        for argument in arguments:
            if argument.needs or argument.reach or (argument.place and _COLLECTIVE.search(name)):
                self._reach |= reach
            if "gather" not in name and (
                argument.over is not BatchReduction.EACH or "reduce" in name
            ):
                self._exchanged |= argument.memory
            if _COLLECTIVE.search(name):
                values = [
                    item
                    for item in argument.items or [argument]
                    if item.needs is not BatchDependence.VALUES
                ]
                self.found.reduced |= attributes(terms.opaque(values).uses)
                sums = (key for key, use in argument.uses.items() if use is Use.ADDED)
                self.found.reduced |= set(sums) if argument.over is BatchReduction.SUM else set()

    def _builtin(
        self, name: str, nodes: list[ast.expr], arguments: list[Term], named: dict[str, Term]
    ) -> Term:
        """Evaluate a call of a built-in or PyTorch function, identified only by its name."""
        if _registers_hook(name):
            self._note_hook(arguments)
        if name in ("zip", "enumerate"):
            items = [Term()] * (name == "enumerate") + [
                _element(argument, None) for argument in arguments
            ]
            return Term(items=tuple(items))
        if name in ("batch_norm", "instance_norm"):
            for argument in [
                *arguments[1:3],
                *(named[at] for at in named if at.startswith("running")),
            ]:
                self._store(
                    argument.place,
                    Term(
                        BatchDependence.VALUES,
                        BatchReduction.MEAN,
                        dict.fromkeys(argument.uses, Use.SCALED),
                    ),
                )
        is_named = len(arguments) > 1 and isinstance(arguments[1].thing, str)
        if is_named and name in ("getattr", "hasattr"):
            return self._attribute(arguments[0], arguments[1].thing)
        if is_named and name in ("setattr", "register_buffer") and len(arguments) > 2:
            self._store(self._key(arguments[0], arguments[1].thing), arguments[2])
            return Term()
        plain = name.strip("_").removeprefix("foreach_")
        if "out" in named:
            target = named.pop("out")
            self._store(target.place, self._operate(plain, arguments, named))
            return target
        if arguments and (name.endswith("_") or name in _OF_COLLECTIONS or name == "add"):
            old = arguments[0]
            if (new := _collection_after(plain, nodes, arguments, named)) is not None:
                self._change(nodes[0], old, new)
                return Term()  # so a lambda that does this as a hook leaves the outputs alone
            if plain in ("copy", "fill", "zero"):
                _, new, *_ = *arguments, *named.values(), Term()
                return self._change(nodes[0], old, new)
            if name != "add" and (name.endswith("_") or old.thing is not UNKNOWN):
                return self._change(nodes[0], old, self._operate(plain, arguments, named))
        return self._operate(plain, arguments, named)

    def _exchange(self, name: str, node: ast.Call, arguments: list[Term]) -> Term:
        """Evaluate a call of a ``dist`` method, whose result is the same on all ranks."""
        self.found.exchanges |= name not in ("backward", "clip", "barrier")
        if name not in ("backward", "clip", "barrier", "weighted_mean"):
            self._note_collective(name, arguments[:1], Reach.ALL_RANKS)
        if name == "backward":
            self.found.used |= self._under_conditions(terms.opaque(arguments[:1])).uses.keys()
            self.found.early |= self.stored
            self.stored, self.is_late = {}, True
        elif name in ("all_reduce", "broadcast") and node.args:
            self._change(node.args[0], arguments[0], Term(uses=terms.opaque(arguments).uses))
        return Term()

    def _method(self, node: ast.expr, owner: Term, name: str) -> object:
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "super":
            within = source.outer_name(self._stack[-1], "__class__")
            this = next(iter(self._names.values()), DATA).thing
            if isinstance(within, type) and isinstance(this, within):
                return getattr(super(within, this), name, UNKNOWN)
        return source.attribute_of(owner.thing, name)

    def _is_worth_following(self, called: object, arguments: list[Term]) -> bool:
        if isinstance(called, _Inner):
            return True
        function, bound = source.function_of(called.func if isinstance(called, partial) else called)
        if function is None or source.is_torch(function):
            return False
        if function.__module__.startswith("distroml."):
            return function.__qualname__.startswith("FrameworkAdapter.")
        is_own = isinstance(called, MethodType) and hasattr(bound, "state_dict")
        has_state = any(
            isinstance(argument.thing, Tensor) and argument.place for argument in arguments
        )
        return is_own or has_state or not source.is_library(function)


def _collection_after(
    name: str, nodes: list[ast.expr], arguments: list[Term], named: dict[str, Term]
) -> Term | None:
    """Return the term for a collection after a mutating method such as ``append``, or None for other calls."""
    old, *operands = [*arguments, *named.values()]
    if name == "clear":
        return Term()
    if name == "setitem" and len(operands) == 2:
        return terms.indexed(old, *operands)
    if name == "update" and type(old.thing) is dict:
        has_fixed_keys = all(
            isinstance(argument, ast.Dict)
            and all(isinstance(key, ast.Constant) for key in argument.keys)
            for argument in nodes[1:]
        )
        new = terms.opaque(operands)
        return terms.indexed(old, Term(), new) if has_fixed_keys else terms.opaque([old, new])
    is_added = name == "add" and isinstance(old.thing, set)
    return terms.opaque([old, *operands]) if is_added or name in _GROWING else None


def _bind(
    parameters: ast.arguments, given: Sequence[Term], named: dict[str, Term], rest: Term
) -> dict[str, Term]:
    """Bind a call's arguments to parameter names, using ``rest`` for those that are unknown."""
    positional = [parameter.arg for parameter in (*parameters.posonlyargs, *parameters.args)]
    others = (*parameters.kwonlyargs, parameters.vararg, parameters.kwarg)
    names = dict.fromkeys(
        [*positional, *(parameter.arg for parameter in others if parameter)], rest
    )
    if rest is not DATA and "**" not in named:
        names |= dict.fromkeys(positional[len(positional) - len(parameters.defaults) :], Term())
    if parameters.vararg and (extra := tuple(given[len(positional) :])):
        names[parameters.vararg.arg] = replace(terms.opaque([rest, *extra]), items=extra)
    return names | named | dict(zip(positional, given, strict=False))


def _objects_by_default(function: FunctionType) -> dict[str, Term]:
    """Return the modules and user objects bound as default arguments, as in ``lambda *_, layer=layer: ...``."""
    defaults = (
        (parameter.name, parameter.default) for parameter in signature(function).parameters.values()
    )
    return {
        name: Term(thing=default)
        for name, default in defaults
        if isinstance(default, nn.Module) or not source.is_library(type(default))
    }


def _element(whole: Term, index: Term | None) -> Term:
    """Return the term for ``whole[index]``, or for an arbitrary element if ``index`` is None."""
    at = index.thing if index is not None and isinstance(index.thing, (int, str)) else None
    if index is None and whole.items and not whole.needs:
        return whole
    if isinstance(at, int) and whole.items:
        return whole.items[at] if -len(whole.items) <= at < len(whole.items) else whole
    thing: Any = UNKNOWN
    if isinstance(whole.thing, _COLLECTIONS) and not isinstance(whole.thing, dict):
        is_there = isinstance(at, int) and -len(whole.thing) <= at < len(whole.thing)
        thing = whole.thing[at] if isinstance(at, int) and is_there else UNKNOWN
    if index is None:  # a sample, or a tensor that holds all of them
        return doubts.rearranged(replace(whole, thing=thing, items=()))
    if not index.needs:
        return replace(whole, thing=thing, items=())
    uses = {**terms.opaque([index]).uses, **whole.uses}
    return Term(max(whole.needs, index.needs), BatchReduction.EACH, uses, whole.place)
