"""Pure functions that parse stack dumps, group identical stacks and trim them to a size limit."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from distroml.model.jobs.evidence.stacks import (
    MAIN_THREAD,
    OMITTED,
    Stack,
    Stacks,
    Standing,
    Unanswered,
)

MAX_TEXT_CHARS = 300
"""The length limit of a frame's text and of a thread's name."""
DEPTHS = ((100, 12), (40, 6), (20, 3))
"""The frame limits for main threads and for other threads, tried in order until the dump fits."""

_THREAD = re.compile(r"(?:Current thread|Thread) 0x\w+(?: \[(.*)\])? \(most recent call first\):")
_FRAME = re.compile(r'  File "?(.*?)"?, line (\S+) in (.*)')
_LIBRARY = re.compile(r".*/(?:site-packages|dist-packages)/|.*/lib(?:64)?/python3\.\d+t?/")
_CHECKOUT = re.compile(r".*/(?=distroml/runtime/|torch/(?:autograd|cuda|distributed|nn|utils)/)")
"""The folder of DistroML or torch, where these are not in ``site-packages``."""
_ESCAPE = re.compile(r"\\x([89a-f][0-9a-f])|\\u([0-9a-ce-f][0-9a-f]{3})")
_OWN_THREADS = (" in _answer_the_node", " in _account_for_the_node")


def parsed(
    dump: str, rank: int, *, folders: Sequence[str], in_child: bool, forced: bool
) -> list[Stack]:
    """Parse one process's dump into a stack per thread, removing node-specific path prefixes.

    Args:
        folders: paths under these folders are made relative.
        forced: whether ``faulthandler`` wrote the dump. It lists the main thread last, and names none before Python 3.14.
    """
    threads: list[tuple[str, list[str]]] = []
    for line in dump.split("\n"):
        if match := _THREAD.fullmatch(line):
            threads.append((match[1] or "", []))
        elif threads and (match := _FRAME.fullmatch(_unescaped(line) if forced else line)):
            frame = f"{_short(match[1], folders)}:{match[2]} in {match[3]}"
            threads[-1][1].append(frame[-MAX_TEXT_CHARS:])
        elif threads and line == f"  {OMITTED}":
            threads[-1][1].append(OMITTED)
    if forced and threads:
        threads[-1] = (MAIN_THREAD, threads[-1][1])
    return [
        Stack(
            ranks=(rank,),
            thread=name[:MAX_TEXT_CHARS],
            frames=tuple(reversed(frames)),
            in_child=in_child,
            gil_held=forced,
        )
        for name, frames in threads
        if not (frames and frames[-1].endswith(_OWN_THREADS))
    ]


def own_files(dump: str, folders: Sequence[str]) -> set[str]:
    """Return the files of a dump that are the user's own code, named as in the frames of ``parsed``."""
    paths = {_unescaped(match[1]) for match in _FRAME.finditer(dump)}
    return {
        _short(path, folders)
        for path in paths
        if not (path.startswith("<") or _LIBRARY.match(path) or _CHECKOUT.match(path))
    }


def unanswered(ranks: Iterable[int], reason: str) -> Stacks:
    return Stacks(unanswered=(Unanswered(ranks=tuple(ranks), reason=reason),))


def merged(parts: Iterable[Stacks]) -> Stacks:
    """Combine stack reports, grouping identical stacks and identical failure reasons."""
    groups: dict[Stack, list[Stack]] = {}
    reasons: dict[str, set[int]] = {}
    alike: dict[Standing, list[int]] = {}
    left_out = 0
    for part in parts:
        for standing in part.standings:
            alike.setdefault(replace(standing, ranks=()), []).extend(standing.ranks)
        left_out += part.left_out
        for stack in part.stacks:
            groups.setdefault(replace(stack, ranks=(), count=0), []).append(stack)
        for failure in part.unanswered:
            reasons.setdefault(failure.reason, set()).update(failure.ranks)
    stacks = [
        replace(
            key,
            ranks=tuple(sorted({rank for stack in group for rank in stack.ranks})),
            count=sum(stack.count for stack in group),
        )
        for key, group in groups.items()
    ]
    stacks.sort(
        key=lambda s: (s.thread != MAIN_THREAD, s.in_child, len(s.ranks), s.ranks, s.thread)
    )
    failures = [
        Unanswered(ranks=tuple(sorted(ranks)), reason=why) for why, ranks in reasons.items()
    ]
    failures.sort(key=lambda failure: failure.ranks)
    standings = [replace(key, ranks=tuple(sorted(ranks))) for key, ranks in alike.items()]
    return Stacks(
        stacks=tuple(stacks),
        unanswered=tuple(failures),
        left_out=left_out,
        standings=tuple(sorted(standings, key=lambda standing: standing.ranks)),
    )


def fitted(whole: Stacks, limit_bytes: int, suspect: int | None = None) -> Stacks:
    """Trim a stack report to at most ``limit_bytes`` when serialized.

    Middle frames are dropped first, then whole entries from the end. The main thread of rank ``suspect`` has the
    highest priority. The standings and the holdup are kept whole, unless they need more than half of the room.
    """
    found = Stacks(standings=whole.standings, holdup=whole.holdup)
    if _size(whole) > limit_bytes and _size(found) > limit_bytes // 2:
        found, whole = Stacks(), replace(whole, standings=(), holdup=None)
    cut = whole
    for of_main, of_others in DEPTHS:
        if _size(cut) <= limit_bytes:
            return cut
        shallow = [_cut(stack, of_main if _is_main(stack) else of_others) for stack in whole.stacks]
        cut = replace(whole, stacks=tuple(shallow))
    entries: list[Stack | Unanswered] = [*cut.unanswered, *cut.stacks]
    entries.sort(key=lambda entry: not (isinstance(entry, Stack) and _is_main(entry, suspect)))
    # Each of the two lists may need two more bytes for its length.
    room_bytes = limit_bytes - _size(replace(found, left_out=whole.left_out + len(entries))) - 4
    retained = set()
    for entry in entries:
        if (size_bytes := _size(entry)) <= room_bytes:
            room_bytes -= size_bytes
            retained.add(entry)
    return replace(
        found,
        stacks=tuple(stack for stack in dict.fromkeys(cut.stacks) if stack in retained),
        unanswered=tuple(failure for failure in cut.unanswered if failure in retained),
        left_out=whole.left_out + len(entries) - len(retained),
    )


def _is_main(stack: Stack, of_rank: int | None = None) -> bool:
    is_meant = of_rank is None or of_rank in stack.ranks
    return stack.thread == MAIN_THREAD and not stack.in_child and is_meant


def _cut(stack: Stack, depth: int) -> Stack:
    """Shorten a stack to ``depth`` frames by omitting its middle.

    The outer frames show what the script is doing, and the inner ones what it is waiting for.
    """
    frames, outer = stack.frames, depth // 3
    if len(frames) <= depth + 1:
        return stack
    return replace(stack, frames=(*frames[:outer], OMITTED, *frames[outer - depth :]))


def _size(value: object) -> int:
    return len(msgspec.msgpack.encode(value))


def _short(path: str, folders: Sequence[str]) -> str:
    if library := _LIBRARY.match(path) or _CHECKOUT.match(path):
        return path[library.end() :]
    for folder in filter(None, folders):
        if path.startswith(f"{folder}/"):
            return path.removeprefix(f"{folder}/")
    return path


def _unescaped(line: str) -> str:
    return _ESCAPE.sub(lambda match: chr(int(match[1] or match[2], 16)), line)
