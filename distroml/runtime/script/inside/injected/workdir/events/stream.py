"""Hooks the functions of ``decoding``, and hands their events to the policies that have subscribed."""

from __future__ import annotations

import _thread
import builtins
import functools
import io
import os
import sys
import time

from ... import callers
from ...hooks import table
from ...hooks.features import OBSERVES, STEERS
from ...hooks.wrappers import disguised, is_builtin
from .decoding import CALLS, LISTINGS, UNSAMPLED
from .event import KINDS, LIST

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from ...hooks.features import Feature
    from ...hooks.imports import Imports
    from .event import Event

    Function = Callable[..., Any]
    Policy = Callable[[Event], object]

SKIP_ALIKE = "skip alike"
"""What a policy returns before a call if it can do without the calls like it that follow within ``SKIPPING_S``."""
MIN_ALIKE, MAX_SHAPES = 32, 256
"""The number of calls of one shape from which they may be sampled, and the limit on the shapes that are counted."""
SKIPPING_S = 0.02
_NUMERALS = b"0123456789abcdef"
_OF_PYTHON = ("io", "os")


class Subscription:
    """A policy's place in the stream. ``subscribe`` explains the fields."""

    def __init__(
        self,
        feature: Feature,
        before: Policy | None,
        after: Policy | None,
        failed: Policy | None,
        *,
        in_sandbox: bool,
        samples: bool,
    ) -> None:
        self.feature, self.in_sandbox, self.samples = feature, in_sandbox, samples
        self.before, self.after, self.failed = before, after, failed
        self.is_active = True
        self.forget: Callable[[], None] = lambda: None

    def cancel(self) -> None:
        """Stop the events at once. The policy then costs nothing."""
        self.is_active = False
        self.forget()
        for kind in KINDS:
            _policies[kind] = tuple(other for other in _policies[kind] if other is not self)
        while _listing_hooks and not _policies[LIST]:
            _listing_hooks.pop()()


_policies: dict[str, tuple[Subscription, ...]] = dict.fromkeys(KINDS, ())
_listing_hooks: list[Callable[[], None]] = []
_counts: dict[bytes, int] = {}
_skipped_until_s: dict[bytes, float] = {}
end_skipping = _skipped_until_s.clear
"""Make an event of the next call of each shape. A rank calls this after each step."""


def subscribe(
    feature: Feature,
    kinds: Iterable[str],
    before: Policy | None = None,
    after: Policy | None = None,
    failed: Policy | None = None,
    *,
    steers: bool = False,
    is_first: bool = False,
    in_sandbox: bool = False,
    samples: bool = False,
) -> Subscription:
    """Show a policy the events of some kinds, unless its feature is off. It sees those of its own calls too.

    A policy that subscribes while another handles an event gets that event, as when a standby process is released.

    Args:
        before: is called before the operation, in the order of subscription.
        after: is called once the operation has succeeded.
        failed: is called if it has raised an error.
        is_first: the policy comes before all present ones.
        in_sandbox: the policy also gets the events whose effects a sandbox holds back.
        samples: the policy counts as if it always returned ``SKIP_ALIKE``.
    """
    subscription = Subscription(
        feature, before, after, failed, in_sandbox=in_sandbox, samples=samples
    )
    if not feature.is_on:
        return subscription
    _hook_python()
    end_skipping()
    subscription.forget = feature.note("file-events", STEERS if steers else OBSERVES)
    for kind in kinds:
        others = _policies[kind]
        _policies[kind] = (subscription, *others) if is_first else (*others, subscription)
    if _policies[LIST] and not _listing_hooks:  # few policies need these, and not for long
        _listing_hooks.extend(_hook(os, name, decode) for name, decode in LISTINGS.items())
    return subscription


def shape_of(path: str) -> bytes:
    """Return what the paths of calls that are sampled together have in common."""
    return path.encode("utf-8", "ignore").translate(None, _NUMERALS)


def install(imports: Imports) -> None:
    """Hook all functions at the start of the interpreter, before any module can bind them by name."""

    def hook_library(calls: dict[str, Function], module: Any) -> None:
        for dotted, decode in calls.items():
            kind, _, name = dotted.rpartition(".")
            _hook(getattr(module, kind, None) if kind else module, name, decode)

    if table.FILES.is_on:
        _hook_python()
        for module, calls in CALLS.items():
            if module not in _OF_PYTHON:
                imports.after(module, functools.partial(hook_library, calls))
        imports.after("torch._dynamo.eval_frame", _hide_from_dynamo)


@functools.lru_cache(None)
def _hook_python() -> None:
    is_same = builtins.open is io.open
    for module in _OF_PYTHON:
        for name, decode in CALLS[module].items():
            _hook(sys.modules[module], name, decode)
    if is_same:
        table.FILES.replace(builtins, "open", io.open)
    else:
        _hook(builtins, "open", CALLS["io"]["open"])
    # Before Python 3.11, pathlib binds the functions of os, and a .pth file may have imported it already.
    accessor = getattr(sys.modules.get("pathlib"), "_NormalAccessor", None)
    for name, function in list(vars(accessor).items()) if accessor else ():
        for hooked in (io.open, getattr(os, name, None)):
            if getattr(hooked, "__wrapped__", None) is function:
                setattr(accessor, name, hooked)


def _hook(owner: Any, name: str, decode: Function) -> Callable[[], None]:
    if (function := getattr(owner, name, None)) is None:
        return lambda: None
    call = _streamed(function, f"{owner.__name__}.{name}", decode, is_builtin(function))
    return table.FILES.replace(owner, name, disguised(owner, function, call))


def _streamed(function: Function, name: str, decode: Function, takes_paths: bool) -> Function:
    """Return the replacement of a function, which is in no traceback.

    Args:
        takes_paths: the function would itself call ``os.fspath`` on its arguments. That is done once, for it and for the
            decoder, since the script's ``__fspath__`` may have an effect.
    """
    is_finalizing, own_thread, unseen = sys.is_finalizing, _thread.get_ident, callers.unseen
    may_sample, skipped_until_s, now_s = decode not in UNSAMPLED, _skipped_until_s, time.monotonic

    def call(*arguments: Any, **named: Any) -> Any:
        try:
            # While the interpreter ends, this module's names may be gone.
            if is_finalizing() or own_thread() in unseen:
                return function(*arguments, **named)
            shape = b""
            if takes_paths and arguments:
                # After a system call the CPU's caches are cold, so each operation here costs a percent of a small write.
                path, how = arguments[0], arguments[-1]
                if not (type(path) is str is type(how) and len(arguments) == 2):
                    arguments = tuple(map(_as_path, arguments))
                    path, how = _path_and_how(arguments, named)
                if may_sample and path:
                    shape = f"{name} {path} {how}".encode("utf-8", "ignore").translate(
                        None, _NUMERALS
                    )
                    if now_s() < skipped_until_s.get(shape, 0):
                        return function(*arguments, **named)
            try:
                event = decode(*arguments, **named)
            except (TypeError, ValueError):  # the function is about to say what is wrong
                event = None
            if event is None:
                return function(*arguments, **named)
            event.name, event.function = name, function
            later, may_skip = _before(event)
            if event.is_void:
                return None
            if shape and may_skip and not event.flags & os.O_APPEND:
                _count(shape)
            if event.error is not None:
                raise event.error
            if event.instead is not None:
                named.pop("file", None)
                arguments = (event.instead, *arguments[1:])
            try:
                event.result = event.function(*arguments, **named)
            except Exception:
                for subscription in later:
                    if subscription.is_active and subscription.failed is not None:
                        subscription.feature.safely(subscription.failed, event)
                raise
            for subscription in later:
                if subscription.is_active and subscription.after is not None:
                    subscription.feature.safely(subscription.after, event)
            # A policy's function may refer to the event. In that cycle, a file that the script drops without closing it
            # would stay open, and the collector would then discard its buffer.
            result, event.result, event.function = event.result, None, function
            return result
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise

    call._torchdynamo_disable = True  # type: ignore[attr-defined]
    return call


def _as_path(given: Any) -> Any:
    return os.fspath(given) if hasattr(type(given), "__fspath__") else given


def _path_and_how(arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[str, str]:
    """Return a call's path and its mode or second path, or no path if the call is not to be sampled."""
    how = arguments[1] if len(arguments) > 1 else named.get("mode", named.get("dst", ""))
    how = "" if type(how) is int else how
    return (arguments[0], how) if type(arguments[0]) is str is type(how) else ("", "")


def _count(shape: bytes) -> None:
    if len(_counts) >= MAX_SHAPES:
        _counts.clear()
        end_skipping()
    _counts[shape] = count = _counts.get(shape, 0) + 1
    if count >= MIN_ALIKE:
        _skipped_until_s[shape] = time.monotonic() + SKIPPING_S


def _before(event: Event) -> tuple[list[Any], bool]:
    """Show an event to its policies. Return those that want it again after the call, and whether all allow sampling."""
    later, may_skip = [], True
    done: tuple[Subscription, ...] = ()
    present = waiting = _policies[event.kind]
    while waiting:
        for subscription in waiting:
            feature = subscription.feature
            if feature.failure or not subscription.is_active:
                continue
            if callers.is_sandboxed and not subscription.in_sandbox:
                continue
            if subscription.after is not None or subscription.failed is not None:
                later.append(subscription)
            answer = subscription.before and feature.safely(subscription.before, event)
            if event.is_void:
                return [], False
            may_skip &= subscription.samples or answer is SKIP_ALIKE
        if _policies[event.kind] is present:
            break
        done, present = (*done, *waiting), _policies[event.kind]
        waiting = tuple(subscription for subscription in present if subscription not in done)
    return later, may_skip


def _hide_from_dynamo(_: object) -> None:
    """Keep ``torch.compile`` from compiling the policies, when a compiled function opens a file."""
    frames = sys.modules["torch"]._C._dynamo.eval_frame
    if hasattr(frames, "set_code_exec_strategy"):
        skip = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)
        frames.set_code_exec_strategy(_streamed(len, "", len, False).__code__, skip)
