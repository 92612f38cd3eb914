"""Reads what a process has written of its stacks, groups equal ones, and cuts them to a size. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

from distroml.model.jobs.stacks import MAIN_THREAD, OMITTED, Stack, Stacks, Unanswered

MAX_TEXT_CHARS = 300
"""Of a frame, and of a thread's name."""
DEPTHS = ((100, 12), (40, 6), (20, 3))
"""Frames that are kept of a rank's main thread and of others, in the order in which they are tried."""

_THREAD = re.compile(r"(?:Current thread|Thread) 0x\w+(?: \[(.*)\])? \(most recent call first\):")
_FRAME = re.compile(r'  File "?(.*?)"?, line (\S+) in (.*)')
_LIBRARY = re.compile(r".*/(?:site-packages|dist-packages)/|.*/lib(?:64)?/python3\.\d+t?/")
_ESCAPE = re.compile(r"\\x([89a-f][0-9a-f])|\\u([0-9a-ce-f][0-9a-f]{3})")
_OWN_THREAD = " in _answer_the_node"


def parsed(
    dump: str, rank: int, *, folders: Sequence[str], in_child: bool, forced: bool
) -> list[Stack]:
    """The threads of one process. Paths lose what differs between nodes.

    Args:
        folders: files below these are named relative to them.
        forced: ``faulthandler`` wrote it, which names no threads but has the oldest last.
    """
    threads: list[tuple[str, list[str]]] = []
    for line in dump.split("\n"):
        if found := _THREAD.fullmatch(line):
            threads.append((found[1] or "", []))
        elif threads and (found := _FRAME.fullmatch(_unescaped(line) if forced else line)):
            frame = f"{_short(found[1], folders)}:{found[2]} in {found[3]}"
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
        if not (frames and frames[-1].endswith(_OWN_THREAD))
    ]


def unanswered(ranks: Iterable[int], reason: str) -> Stacks:
    return Stacks(unanswered=(Unanswered(ranks=tuple(ranks), reason=reason),))


def merged(parts: Iterable[Stacks]) -> Stacks:
    """One entry for all threads that are alike, and one for each reason."""
    alike: dict[Stack, list[Stack]] = {}
    reasons: dict[str, set[int]] = {}
    left_out = 0
    for part in parts:
        left_out += part.left_out
        for stack in part.stacks:
            alike.setdefault(replace(stack, ranks=(), count=0), []).append(stack)
        for one in part.unanswered:
            reasons.setdefault(one.reason, set()).update(one.ranks)
    stacks = [
        replace(
            key,
            ranks=tuple(sorted({rank for one in same for rank in one.ranks})),
            count=sum(one.count for one in same),
        )
        for key, same in alike.items()
    ]
    stacks.sort(
        key=lambda s: (s.thread != MAIN_THREAD, s.in_child, len(s.ranks), s.ranks, s.thread)
    )
    silent = [Unanswered(ranks=tuple(sorted(ranks)), reason=why) for why, ranks in reasons.items()]
    silent.sort(key=lambda one: one.ranks)
    return Stacks(stacks=tuple(stacks), unanswered=tuple(silent), left_out=left_out)


def fitted(whole: Stacks, limit_bytes: int, suspect: int | None = None) -> Stacks:
    """At most so many encoded bytes. Frames in the middle go first, then the last entries; the suspect's main thread goes last."""
    cut = whole
    for of_main, of_others in DEPTHS:
        if _size(cut) <= limit_bytes:
            return cut
        shallow = [_cut(one, of_main if _is_main(one) else of_others) for one in whole.stacks]
        cut = replace(whole, stacks=tuple(shallow))
    entries: list[Stack | Unanswered] = [*cut.unanswered, *cut.stacks]
    entries.sort(key=lambda one: not (isinstance(one, Stack) and _is_main(one, suspect)))
    # Each of the two lists may need two more bytes for its length.
    room_bytes = limit_bytes - _size(Stacks(left_out=whole.left_out + len(entries))) - 4
    kept = set()
    for entry in entries:
        if (size_bytes := _size(entry)) <= room_bytes:
            room_bytes -= size_bytes
            kept.add(entry)
    return Stacks(
        stacks=tuple(one for one in dict.fromkeys(cut.stacks) if one in kept),
        unanswered=tuple(one for one in cut.unanswered if one in kept),
        left_out=whole.left_out + len(entries) - len(kept),
    )


def _is_main(stack: Stack, of_rank: int | None = None) -> bool:
    is_meant = of_rank is None or of_rank in stack.ranks
    return stack.thread == MAIN_THREAD and not stack.in_child and is_meant


def _cut(stack: Stack, depth: int) -> Stack:
    """The outer frames say what the script does, the inner ones what it waits for."""
    frames, outer = stack.frames, depth // 3
    if len(frames) <= depth + 1:
        return stack
    return replace(stack, frames=(*frames[:outer], OMITTED, *frames[outer - depth :]))


def _size(value: object) -> int:
    return len(msgspec.msgpack.encode(value))


def _short(path: str, folders: Sequence[str]) -> str:
    if library := _LIBRARY.match(path):
        return path[library.end() :]
    for folder in filter(None, folders):
        if path.startswith(f"{folder}/"):
            return path.removeprefix(f"{folder}/")
    return path


def _unescaped(line: str) -> str:
    return _ESCAPE.sub(lambda found: chr(int(found[1] or found[2], 16)), line)
