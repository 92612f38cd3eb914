"""Tells what one rank is doing, from the dumps of its processes."""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Container, Sequence
from itertools import pairwise
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from distroml.common.decoders import decode_json
from distroml.model.jobs.evidence.stacks import (
    MAIN_THREAD,
    OMITTED,
    Activity,
    GroupProgress,
    ProcessState,
    Spot,
    Stack,
    Standing,
)
from distroml.model.reports import WorkerFact, WorkerPhase, is_peer_connection_error
from distroml.runtime.accelerators.health.device_errors import TIMED_OUT
from distroml.runtime.inspection.dumps import MAX_TEXT_CHARS, own_files, parsed
from distroml.runtime.inspection.probing import STOPPED, Dump

AT_ONCE_S: Final = 2.0
"""The time from entering a collective to the exit within which a rank has not waited in it."""
_C10D: Final = "torch/distributed/distributed_c10d.py"
_OURS: Final = "distroml/runtime/"
_HOOKS: Final = f"{_OURS}script/inside/injected/"
_COLLECTIVE: Final = re.compile(
    r"(all_|broadcast|gather|reduce|scatter)\w*|(monitored_)?barrier|(new|split)_(sub)?groups?"
)
_MESSAGE: Final = re.compile(r"i?(send|recv)(_object_list)?|batch_isend_irecv")
_MAY_WAIT_IN: Final = ("torch/distributed/", "torch/nn/parallel/", "torch/autograd/", "torch/cuda/")
_OUR_WAITS: Final = re.compile(rf"{_OURS}(training/communication/|script/inside/(?!injected/))")
"""DistroML's code that may wait for other ranks, such as that of memory snapshots."""
_WAITS_FOR_DEVICE: Final = re.compile(r"\.(item|cpu|tolist|synchronize)\(")
_QUEUES: Final = ("queue.py", "multiprocessing/queues.py")
_LOADER_LOOPS: Final = ("torch/utils/data/_utils/worker.py", "stateful_dataloader/worker.py")
_ROOTS: Final = (" in <module>", " in _run_module_as_main", OMITTED)
"""The outermost frames of a script that has not yet returned."""

_Text = Annotated[str, Meta(max_length=MAX_TEXT_CHARS)]


class Process(NamedTuple):
    """A Python process of a rank."""

    dump: Dump
    states: str = ""
    """The state letters of its main thread at several moments."""


class _Account(Struct, frozen=True):
    """What a process tells besides its stacks (``injected.evidence.stacks``)."""

    line: _Text = ""
    error: _Text = ""
    peers: tuple[int, ...] = ()
    groups: tuple[GroupProgress, ...] = ()
    timeout_s: float = 0.0
    device: _Text = ""
    gpu: _Text = ""
    entered_ago_s: float = math.inf
    """The time since the process has entered its last collective."""


def standing_of(fact: WorkerFact, processes: Sequence[Process]) -> Standing:
    """Return what a rank is doing. Its main process comes first, and a failed script has only its last dump."""
    standing, end = Standing(ranks=(fact.rank,)), fact.program_end
    if processes:
        standing = _of_processes(fact, processes)
    elif end is None and (fact.outcome or fact.phase is WorkerPhase.FINISHING):
        return replace(standing, activity=Activity.ENDING, state=ProcessState.FINISHED)
    error = standing.error or (end.error[:MAX_TEXT_CHARS] if end else "")
    if end or TIMED_OUT.search(error) or _is_loss_of_peer(error):
        return replace(standing, state=ProcessState.FAILED, error=error)
    return standing


def standing_from(stack: Stack) -> Standing:
    """Return what a main thread's stack shows by itself, which is all that an older node reports."""
    own = {_file(frame) for frame in stack.frames if not _is_basic(frame)}
    standing = _of_frames(stack.frames, own, _Account())
    state = ProcessState.HOLDS_GIL if stack.gil_held else ProcessState.ASLEEP
    return _in_state(replace(standing, ranks=stack.ranks), state)


def _in_state(standing: Standing, state: ProcessState) -> Standing:
    if state is ProcessState.HOLDS_GIL:  # waits release the GIL, so this one may long be over
        return replace(standing, state=state, activity=Activity.CODE)
    return replace(standing, state=state)


def _of_processes(fact: WorkerFact, processes: Sequence[Process]) -> Standing:
    main, *children = processes
    standing = replace(_of_process(main, main.dump.folder)[0], ranks=(fact.rank,))
    # The worker knows of waits in DistroML's own collectives.
    is_current = standing.state is not ProcessState.HOLDS_GIL
    if (
        fact.waiting_s > 0
        and is_current
        and standing.activity in (Activity.CODE, Activity.MAY_WAIT)
    ):
        return replace(standing, activity=Activity.COLLECTIVE)
    if standing.activity is Activity.LOADER:
        for child in children:
            its, frames = _of_process(child, main.dump.folder)
            if its.state is ProcessState.STOPPED or _is_loading(frames):
                return replace(standing, loader=its.spot, state=its.state)
    return standing


def _of_process(process: Process, folder: str) -> tuple[Standing, Sequence[str]]:
    """Return a process's standing, and the frames of its main thread."""
    dump = process.dump
    folders = (folder, dump.folder)
    stacks = parsed(dump.text, 0, folders=folders, in_child=False, forced=dump.forced)
    frames = next((stack.frames for stack in stacks if stack.thread == MAIN_THREAD), ())
    if dump.problem:
        return Standing(ranks=(), state=_state_of(process)), frames
    try:
        account = decode_json(dump.account, type=_Account)
    except (msgspec.DecodeError, RecursionError):
        account = _Account()
    standing = _of_frames(frames, own_files(dump.text, folders), account)
    return _in_state(standing, _state_of(process)), frames


def _state_of(process: Process) -> ProcessState:
    states = process.states
    if process.dump.problem == STOPPED:
        return ProcessState.STOPPED
    if states and not states.strip("D"):
        return ProcessState.DISK
    if process.dump.forced:
        return ProcessState.HOLDS_GIL
    return ProcessState.RUNNING if states.count("R") > len(states) // 4 else ProcessState.ASLEEP


def _of_frames(frames: Sequence[str], own: Container[str], account: _Account) -> Standing:
    site = _site_among(frames, own)
    inner = frames[site + 1 :]
    calls = (_function(frame) for frame in inner if _file(frame) == _C10D)
    call = next((name for name in calls if not name.startswith("_")), "")
    activity = _activity(inner, call, account)
    if activity is Activity.CODE and not (frames and frames[0].endswith(_ROOTS)):
        activity = Activity.ENDING
    return Standing(
        ranks=(),
        activity=activity,
        spot=_spot(frames, site, own, account.line) if frames else Spot(),
        call=call,
        error=account.error,
        failed_at_once=_is_loss_of_peer(account.error) and account.entered_ago_s < AT_ONCE_S,
        peers=account.peers,
        groups=account.groups,
        timeout_s=account.timeout_s,
        device=account.device,
        gpu=account.gpu,
    )


def _site_among(frames: Sequence[str], own: Container[str]) -> int:
    """Return the index of the user's innermost frame, else of an installed program's, else 0."""
    mine = [index for index, frame in enumerate(frames) if _file(frame) in own]
    installed = [index for index, frame in enumerate(frames) if not _is_basic(frame)]
    return (mine or installed or [0])[-1]


def _activity(inner: Sequence[str], call: str, account: _Account) -> Activity:
    """Return the activity that the frames below the user's own show. ``finding`` adds the pending collectives."""
    files = [_file(frame) for frame in inner]
    if "bdb.py" in files or "pdb.py" in files:
        return Activity.DEBUGGER
    if call == "init_process_group":
        return Activity.MEETING
    if call == "destroy_process_group":
        return Activity.ENDING
    if _MESSAGE.fullmatch(call) or account.peers:
        return Activity.MESSAGE
    if _COLLECTIVE.fullmatch(call):
        return Activity.COLLECTIVE
    if any(a.endswith("dataloader.py") and b in _QUEUES for a, b in pairwise(files)):
        return Activity.LOADER
    # The Flight Recorder shows the collectives behind other calls, but not Gloo's sends and receives.
    is_hidden = not account.groups and (
        _WAITS_FOR_DEVICE.search(account.line) or (files and files[-1].startswith(_MAY_WAIT_IN))
    )
    callers = [file for file in files if file.startswith((_OURS, "torch/"))]
    if is_hidden or ".wait(" in account.line or (callers and _OUR_WAITS.match(callers[-1])):
        return Activity.MAY_WAIT
    return Activity.CODE


def _spot(frames: Sequence[str], site: int, own: Container[str], line: str) -> Spot:
    """Choose the user's frame, the call that it waits in, and a framework's frame between them or else its caller."""
    inner = [frame for frame in frames[site + 1 :] if not frame.startswith((_HOOKS, OMITTED))]
    for index, frame in enumerate(inner):
        if _file(frame) == _C10D or (_OUR_WAITS.match(frame) and index):
            inner = inner[: index + (_file(frame) == _C10D)]  # what lies below tells no more
            break
    between = [frame for frame in inner[:-1] if not _is_basic(frame)][-1:]
    callers = [frame for frame in frames[:site] if _file(frame) in own]
    # The line that has led into the file tells more than one further call within it.
    callers = ([frame for frame in callers if _file(frame) != _file(frames[site])] or callers)[-1:]
    chosen = [*([] if between else callers), frames[site], *between, *inner[-1:]]
    return Spot(
        site=frames[site], frames=tuple(chosen), line=line if site == len(frames) - 1 else ""
    )


def _is_loss_of_peer(error: str) -> bool:
    return error.startswith(("RuntimeError", "Dist")) and is_peer_connection_error(error)


def _is_loading(frames: Sequence[str]) -> bool:
    """Return whether a stack is that of a loader's process that does not just wait for its next task."""
    calls = pairwise(map(_file, frames))
    return any(a.endswith(_LOADER_LOOPS) and b not in _QUEUES for a, b in calls)


def _is_basic(frame: str) -> bool:
    """Return whether a frame is of Python, torch or DistroML, as far as its shortened path shows."""
    top = _file(frame).partition("/")[0].removesuffix(".py")
    is_standard = top in sys.stdlib_module_names or frame.startswith(("<", OMITTED))
    return is_standard or top in ("torch", "distroml")


def _file(frame: str) -> str:
    return frame.rpartition(" in ")[0].rpartition(":")[0]


def _function(frame: str) -> str:
    return frame.rpartition(" in ")[2]
