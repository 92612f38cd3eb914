"""The one stream of what a script does to files, and the policies that follow it.

Each call of a function in ``_CALLS`` is decoded once into an ``Event``. The policies that have subscribed to its kind see
it before the call, and again after it. A policy cannot raise into the script. One that steers does so through
the event: it may give the call another function or another first argument, or refuse it with an error.

Native code is not seen, apart from the savers and loaders in ``_CALLS``, and neither are imports or ``io.FileIO``. So a
policy must never conclude from the lack of an event that a file is unchanged. DistroML's own work, in a ``callers.Unseen``
block, makes no events.

An event costs about as much as writing a small file. So calls that differ only in their numbers, such as those that write
``samples/1.png`` and ``samples/2.png``, are sampled once there have been many, if all of their policies allow that.
"""

from __future__ import annotations

import _thread
import builtins
import functools
import io
import os
import sys
import time

from .. import callers
from ..hooks import table
from ..hooks.features import OBSERVES, STEERS
from ..hooks.wrappers import Builtin

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from ..hooks.features import Feature
    from ..hooks.imports import Imports

    Function = Callable[..., Any]
    Policy = Callable[["Event"], object]

READ, WRITE = "read", "write"
"""A file is opened. ``WRITE`` is any opening that may change it, and ``flags`` says how."""
SAVE, LOAD = "save", "load"
"""A library serializes state, perhaps in native code. The path is empty for a file object or a buffer."""
TRUNCATE, REMOVE, RENAME, LINK = "truncate", "remove", "rename", "link"
MKDIR, RMDIR, LIST = "mkdir", "rmdir", "list"
REMOVE_TREE, COPY_TREE = "remove-tree", "copy-tree"
"""``shutil`` begins on a folder. The events of its single files follow."""
COMMAND = "command"
"""A program is started. ``given`` is its shell line or its words, and the path is the folder in which it runs."""
CHANGES = (WRITE, SAVE, TRUNCATE, REMOVE, RENAME, LINK, MKDIR, RMDIR, REMOVE_TREE, COMMAND)
KINDS = (READ, LOAD, LIST, COPY_TREE, *CHANGES)

SKIP_ALIKE = "skip alike"
"""What a policy returns before a call if it can do without the calls like it that follow within ``SKIPPING_S``."""
MIN_ALIKE, MAX_SHAPES = 32, 256
"""The number of calls of one shape from which they may be sampled, and the limit on the shapes that are counted."""
SKIPPING_S = 0.005
_NUMERALS = b"0123456789abcdef"

WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
"""The flags of ``os.open`` with which a file may change."""
_REWRITING = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
_FLAGS_OF_LETTERS = {"r": 0, "w": os.O_TRUNC, "a": os.O_APPEND, "x": os.O_EXCL}
_OPENER = 7
"""The position of ``opener`` among the arguments of ``open``."""


class Event:
    """One operation on a file.

    Args:
        given: the argument that names the file, as the script has passed it.
        path: the absolute path, with its links and ``..`` unresolved. For a rename, link or copy it is the new name.
    """

    source = ""
    """The absolute path that a rename, hard link or copy starts from."""
    flags = 0
    """The flags of ``os.open``, for a ``READ``, ``WRITE`` or ``SAVE``."""
    mode = ""
    """The mode, if the call is one of ``open``. Its result is then a file object."""
    length = 0
    """The size to which a ``TRUNCATE`` cuts the file."""
    is_save = False
    """Whether the library that opens the file shows that it holds state, whatever its name."""
    name = ""
    """The function that the script has called, such as ``os.remove``."""
    function: Function
    """The function that will be called. A policy that steers may replace it."""
    instead: Any = None
    """What a policy that steers passes as the first argument, in place of the script's."""
    error: OSError | None = None
    """The error with which a policy that steers refuses the call."""
    result: Any = None
    _resolved = "", ""

    def __init__(self, kind: str, given: Any, path: str) -> None:
        self.kind, self.given, self.path = kind, given, path

    @property
    def real(self) -> str:
        """The path with all links resolved. That costs a system call for each of its parts, so policies share the result."""
        if self._resolved[0] is not self.path:
            self._resolved = self.path, os.path.realpath(self.path)
        return self._resolved[1]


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
        _listing_hooks.extend(_hook(os, name, _lists) for name in ("listdir", "scandir"))
    return subscription


def install(imports: Imports) -> None:
    """Hook all functions at the start of the interpreter, before any module can bind them by name."""

    def hook_library(calls: dict[str, Function], module: Any) -> None:
        for dotted, decode in calls.items():
            kind, _, name = dotted.rpartition(".")
            _hook(getattr(module, kind, None) if kind else module, name, decode)

    if table.FILES.is_on:
        _hook_python()
        for module, calls in _CALLS.items():
            if module not in _OF_PYTHON:
                imports.after(module, functools.partial(hook_library, calls))
        imports.after("torch._dynamo.eval_frame", _hide_from_dynamo)


def absolute(given: Any, directory: int | None = None) -> str:
    """Return the absolute path that the script has named, or "" for a descriptor or a buffer."""
    try:
        path = given if type(given) is str else os.fsdecode(given)
        if path and path[0] != "/":
            is_relative_to_cwd = directory is None or directory < 0
            folder = os.getcwd() if is_relative_to_cwd else _readlink(f"/proc/self/fd/{directory}")
            path = f"{folder}/{path}" if folder != "/" else f"/{path}"
    except (TypeError, OSError):
        return ""
    return "" if "\0" in path else path


def status_of(file: Any) -> os.stat_result | None:
    """Return the status of a path or an open file, or None for anything else, without calling a method of the script's.

    Even ``fileno`` can have an effect: it moves a spooled file to the disk, and raises for a member of an archive.
    """
    try:
        if isinstance(file, (str, bytes, os.PathLike)):
            return os.stat(file)
        descriptor = _descriptor_of(file, depth=2)
        return None if descriptor is None else os.fstat(descriptor)
    except (OSError, ValueError):
        return None


def _descriptor_of(file: Any, depth: int) -> int | None:
    """Return the descriptor of one of Python's own file objects, or of one that ``file`` wraps."""
    if type(file) is io.FileIO:
        return file.fileno()
    if type(file) in (io.BufferedReader, io.BufferedWriter, io.BufferedRandom):
        return _descriptor_of(file.raw, depth)
    try:
        inner = list(object.__getattribute__(file, "__dict__").values()) if depth else []
    except AttributeError:
        return None
    found = (_descriptor_of(value, depth - 1) for value in inner)
    return next((descriptor for descriptor in found if descriptor is not None), None)


# --- decoding: each function has the parameters of the call that it decodes -----------------------------------------


def _opens(file: Any, mode: Any = "r", *more: Any, opener: Any = None, **_: Any) -> Event | None:
    flags = _flags_of(mode)
    kind = WRITE if flags else READ
    # An opener may take the path for anything. Its own ``os.open`` makes the event.
    if not _policies[kind] or opener is not None or any(more[_OPENER - 2 :]):
        return None
    if not (path := absolute(file)):
        return None
    event = Event(kind, file, path)
    event.flags, event.mode = flags, mode
    return event


@functools.lru_cache(64)
def _flags_of(mode: str) -> int:
    (letter,) = set(mode) & set(_FLAGS_OF_LETTERS)
    if letter == "r":
        return os.O_RDWR if "+" in mode else os.O_RDONLY
    return (os.O_RDWR if "+" in mode else os.O_WRONLY) | os.O_CREAT | _FLAGS_OF_LETTERS[letter]


def _opens_descriptor(path: Any, flags: int, mode: int = 0, *, dir_fd: Any = None) -> Event | None:
    if event := _event(WRITE if flags & WRITING else READ, path, dir_fd):
        event.flags = flags
    return event


def _truncates(path: Any, length: int) -> Event | None:
    if event := _event(TRUNCATE, path):
        event.length = length
    return event


def _touches(kind: str, /, path: Any, *_: Any, dir_fd: Any = None, **__: Any) -> Event | None:
    return _event(kind, path, dir_fd)


def _names(kind: str, /, src: Any, dst: Any, *_: Any, **named: Any) -> Event | None:
    if event := _event(kind, dst, named.get("dst_dir_fd")):
        event.source = absolute(src, named.get("src_dir_fd"))
    return event


def _symlinks(src: Any, dst: Any, *_: Any, dir_fd: Any = None, **__: Any) -> Event | None:
    return _event(LINK, dst, dir_fd)


def _lists(path: Any = None) -> Event | None:
    return _event(LIST, os.curdir if path is None else path)


def _runs_shell(command: Any) -> Event:
    return Event(COMMAND, command, absolute(os.curdir))


def _runs(process: Any, /, args: Any, *_: Any, cwd: Any = None, **__: Any) -> Event | None:
    is_plain = isinstance(args, (str, bytes, os.PathLike, list, tuple))  # not an iterator
    return Event(COMMAND, args, absolute(cwd or os.curdir)) if is_plain else None


def _saves(*arguments: Any, **named: Any) -> Event:
    file = arguments[1] if len(arguments) > 1 else named.get("f", named.get("filename"))
    event = Event(SAVE, file, absolute(file))
    event.flags, event.is_save = _REWRITING, True
    return event


def _loads(*arguments: Any, **named: Any) -> Event:
    file = arguments[0] if arguments else named.get("f", named.get("filename"))
    return Event(LOAD, file, absolute(file))


def _opens_hdf5(name: Any, mode: str, *_: Any, **__: Any) -> Event | None:
    if event := _event(READ if mode == "r" else WRITE, name):
        others = {"r": os.O_RDONLY, "r+": os.O_RDWR, "a": os.O_RDWR | os.O_CREAT, "w": _REWRITING}
        event.flags, event.is_save = others.get(mode, os.O_RDWR | os.O_CREAT | os.O_EXCL), True
    return event


def _event(kind: str, given: Any, directory: int | None = None) -> Event | None:
    path = absolute(given, directory) if _policies[kind] else ""
    return Event(kind, given, path) if path else None


_SAFETENSORS: dict[str, Function] = {"save_file": _saves, "load_file": _loads}
_CALLS: dict[str, dict[str, Function]] = {
    "io": {"open": _opens},
    "os": {
        "open": _opens_descriptor,
        "truncate": _truncates,
        **dict.fromkeys(("remove", "unlink"), functools.partial(_touches, REMOVE)),
        **dict.fromkeys(("rename", "replace"), functools.partial(_names, RENAME)),
        "link": functools.partial(_names, LINK),
        "symlink": _symlinks,
        "mkdir": functools.partial(_touches, MKDIR),
        "rmdir": functools.partial(_touches, RMDIR),
        "system": _runs_shell,
    },
    "shutil": {
        "rmtree": functools.partial(_touches, REMOVE_TREE),
        "copytree": functools.partial(_names, COPY_TREE),
    },
    "subprocess": {"Popen.__init__": _runs},
    "torch.serialization": {"save": _saves, "load": _loads},
    "torch.jit._script": {"RecursiveScriptModule.save": _saves},
    "safetensors.numpy": _SAFETENSORS,
    "safetensors.torch": _SAFETENSORS,
    "h5py._hl.files": {"make_fid": _opens_hdf5},
}
"""The hooked functions by module, each with its decoder."""
_OF_PYTHON = ("io", "os")
_readlink = os.readlink  # the fence and the sandbox replace it


# --- hooking ---------------------------------------------------------------------------------------------------------


@functools.lru_cache(None)
def _hook_python() -> None:
    is_same = builtins.open is io.open
    for module in _OF_PYTHON:
        for name, decode in _CALLS[module].items():
            _hook(sys.modules[module], name, decode)
    if is_same:
        table.FILES.replace(builtins, "open", io.open)
    else:
        _hook(builtins, "open", _opens)
    # Before Python 3.11, pathlib binds the functions of os, and a .pth file may have imported it already.
    accessor = getattr(sys.modules.get("pathlib"), "_NormalAccessor", None)
    for name, function in list(vars(accessor).items()) if accessor else ():
        for hooked in (io.open, getattr(os, name, None)):
            if getattr(hooked, "__wrapped__", None) is function:
                setattr(accessor, name, hooked)


def _hook(owner: Any, name: str, decode: Function) -> Callable[[], None]:
    if (function := getattr(owner, name, None)) is None:
        return lambda: None
    is_builtin = isinstance(function, (Builtin, type(len)))
    call = _streamed(function, f"{owner.__name__}.{name}", decode, is_builtin)
    if not is_builtin:
        return table.FILES.replace(owner, name, functools.wraps(function)(call))
    # As a static method of its own class, the call costs no second frame.
    kind = type("Builtin", (Builtin,), {"__call__": staticmethod(call), "__module__": __name__})
    return table.FILES.replace(owner, name, kind(function, call, owner.__name__))


def _streamed(function: Function, name: str, decode: Function, takes_paths: bool) -> Function:
    """Return the replacement of a function, which is in no traceback.

    Args:
        takes_paths: the function would itself call ``os.fspath`` on its arguments. That is done once, for it and for the
            decoder, since the script's ``__fspath__`` may have an effect.
    """
    is_finalizing, own_thread, unseen = sys.is_finalizing, _thread.get_ident, callers.unseen
    are_plain, now_s = frozenset((str, int)).issuperset, time.monotonic
    may_sample, skipped_until_s = decode not in (_opens_descriptor, _runs_shell), _skipped_until_s

    def call(*arguments: Any, **named: Any) -> Any:
        try:
            # While the interpreter ends, this module's names may be gone.
            if is_finalizing() or own_thread() in unseen:
                return function(*arguments, **named)
            is_plain, shape = takes_paths and are_plain(map(type, arguments)), b""
            if takes_paths and not is_plain:
                arguments = tuple(map(_as_path, arguments))
                is_plain = are_plain(map(type, arguments))
            if is_plain and may_sample:
                text = f"{name}{arguments}{named.get('mode')}"
                shape = text.encode().translate(None, _NUMERALS)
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
            return event.result
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise

    call._torchdynamo_disable = True  # type: ignore[attr-defined]
    return call


def _as_path(given: Any) -> Any:
    return os.fspath(given) if hasattr(type(given), "__fspath__") else given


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
