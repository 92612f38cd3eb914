"""Detection of errors that no retry can fix: an invalid spec or dataset, or a repeating exception.

Pure; used by ``failing``. Earlier errors come from the job's incidents, so a new leader makes the same decision. A
retry is cheap, while giving up too early loses the run. So errors that may be transient (memory, disks, the network,
other processes) are retried, as is every failure without an exception. ``retries`` decides whether other hosts are
tried first.
"""

from __future__ import annotations

import re
from itertools import pairwise

from msgspec.structs import replace

from distroml.common.text.shortening import GAP
from distroml.errors import InvalidDataset, InvalidSpec, all_kinds
from distroml.model import BLAMELESS, Cause, FailureKind, Job
from distroml.model.datasets.task_jobs import REFUSED_EXIT, is_dataset_job
from distroml.spec.gpus import OTHER_KERNELS

MAX_SAME_IN_A_ROW = 3
"""The number of consecutive identical errors that fails a run, even if it made a little progress in between."""
MUCH_PROGRESS_STEPS = 10
"""The number of new steps after which an error is a new one, and not the same again."""
COMPARED_CHARACTERS = 800
"""How much of two errors is compared; long ones are truncated in the log, at varying points."""

_WRONG_SPEC = tuple(f"{kind.__name__}: " for kind in all_kinds(InvalidSpec))
_WRONG_DATA = re.compile(
    rf"^(?:distroml\.errors\.)?((?:{'|'.join(error_type.__name__ for error_type in all_kinds(InvalidDataset))}): .*)",
    re.MULTILINE,
)
"""A pattern for dataset errors, with the optional module prefix that tracebacks add."""
_TRANSIENT = re.compile(
    r"out of memory|can't allocate|cannot allocate|MemoryError|ALLOC_FAILED|no space left|quota exceeded"
    r"|too many open files|resource temporarily unavailable|resource busy|text file busy"
    r"|input/output error|remote i/o error|stale file handle|transport endpoint|host is down|no such device"
    r"|no route to host|network is unreachable|name resolution|name or service not known"
    r"|timed? ?out|temporar|try again|retries exceeded|too many requests|unavailable|bad gateway"
    r"|connection\w*error|connection (was )?(reset|refused|closed|aborted|lost|broken)|broken ?pipe|closed by peer"
    r"|\b(nccl|gloo|cuda error|cuda driver|cudnn|cublas)"
    r"|dataloader worker|\bkilled\b|StoreError|CheckpointAway|DataAway|OutcomeUnknown",
    re.IGNORECASE,
)
"""Error messages that indicate a transient fault."""
_OF_A_HOST = re.compile(
    r"\bnodes?\b|no (such )?file|neither a file|not found|not exist|is missing|permission|pip install|\bimport|no module"
    r"|(cannot|could not) be (read|opened|listed|run|started)",
    re.IGNORECASE,
)
"""A pattern for errors that may be specific to one host, such as a missing file or package."""
_NO_RETRY = re.compile(r"(, so|;) no retry can help\Z")
_CHANGING = (
    (re.compile(r"\b0x[0-9a-f]+\b", re.IGNORECASE), "0x…"),
    (
        re.compile(r"\b\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d)?([.,]\d+)?(Z|[+-]\d\d:?\d\d)?)?"),
        "<time>",
    ),
    (re.compile(r"\b\d{1,2}:\d\d:\d\d([.,]\d+)?"), "<time>"),
    (re.compile(r"\b1\d{9}(\.\d+)?\b"), "<time>"),
    (re.compile(r"\b\d+(\.\d+)? ?(s|ms|us|seconds?|minutes?)\b"), "<duration>"),
    (re.compile(r"\b\d{1,3}(\.\d{1,3}){3}(:\d+)?\b"), "<address>"),
    (
        re.compile(
            r"\b(rank|pid|process|worker|thread|port|generation)(s?\W{0,3})\d+\b", re.IGNORECASE
        ),
        r"\1\2#",
    ),
    (re.compile(r"\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", re.IGNORECASE), "<id>"),
    (re.compile(r"\btmp[a-z0-9_]{6,}"), "<tmp>"),
)
"""Substitutions for the parts of an error message that vary between occurrences."""


def fatal_reason(
    job: Job, cause: Cause, highest_step: int, *, has_saved: bool = False
) -> str | None:
    """Return the error and why no retry can help, or None if a retry might.

    Args:
        cause: the root cause of the failure, not a secondary error.
        highest_step: the highest step that any rank has completed.
        has_saved: whether a script that reports no steps has saved since the last failure.
    """
    error = cause.error
    if cause.kind is not FailureKind.ERROR or not error or not cause.traceback:
        return None
    has_trained = job.total_steps is not None
    if error.startswith(_WRONG_SPEC) and OTHER_KERNELS in error:
        return f"{_quoted(cause)}; no retry can help"
    if error.startswith(_WRONG_SPEC) and not has_trained:
        return f"{_quoted(cause)}; the specification is wrong, so no retry can help"
    if _WRONG_DATA.match(error):
        # A DataLoader re-raises the error with another message; the last match names the file.
        original = _WRONG_DATA.findall(f"{error}\n{cause.traceback}")[-1]
        return f"{_quoted(replace(cause, error=original))}; no retry can help"
    if _is_transient(cause) or has_saved:
        return None
    if _has_come_before(job, cause, highest_step):
        return f"{_quoted(cause)}; it failed twice at step {cause.step} with the same error, so no retry can help"
    if _keeps_coming(job, cause, highest_step):
        return (
            f"{_quoted(cause)}; it failed {MAX_SAME_IN_A_ROW} times in a row with the same error, "
            "so no retry can help"
        )
    return None


def may_be_host_specific(job: Job, cause: Cause) -> bool:
    """Return whether a repeatable error might be specific to its host."""
    error = cause.error or ""
    is_refusal = error.startswith(_WRONG_SPEC) or _WRONG_DATA.match(error) is not None
    if is_refusal or is_dataset_job(job.spec):
        return _OF_A_HOST.search(error) is not None
    # A script that exits with code 78 has asked not to be retried.
    return cause.kind is FailureKind.ERROR and cause.exit_code != REFUSED_EXIT


def untried(fatal: str, waited_s: float) -> str:
    """Reword a fatal reason to say that other hosts might have helped but had no capacity."""
    return f"{_NO_RETRY.sub('', fatal)}; other nodes had no capacity for it within {waited_s:.0f} s"


def _has_come_before(job: Job, cause: Cause, highest_step: int) -> bool:
    """Return whether the run already failed with this error at this step and has not passed it since."""
    reached = highest_step
    for incident in reversed(job.incidents):
        # Others may have completed the step that this rank failed after.
        if cause.step is None or reached > cause.step + 1:
            return False
        if incident.cause.step == cause.step and are_the_same(incident.cause, cause):
            return True
        reached = incident.highest_step
    return False


def _keeps_coming(job: Job, cause: Cause, highest_step: int) -> bool:
    """Return whether the last ``MAX_SAME_IN_A_ROW`` failures had this error, with little progress between them.

    Survivors may complete a step each time before a replacement fails, so a few steps do not show a way out.
    """
    failures = [incident for incident in job.incidents if incident.cause.kind not in BLAMELESS]
    last = failures[1 - MAX_SAME_IN_A_ROW :]
    steps = (*(incident.highest_step for incident in last), highest_step)
    if any(after - before >= MUCH_PROGRESS_STEPS for before, after in pairwise(steps)):
        return False
    return len(last) == MAX_SAME_IN_A_ROW - 1 and all(
        are_the_same(earlier.cause, cause) and not _is_transient(earlier.cause) for earlier in last
    )


def are_the_same(cause: Cause, other: Cause) -> bool:
    """Return whether two failures have the same error, ignoring nodes, pids, addresses and times."""
    if cause.kind is not other.kind:
        return False
    nodes = tuple({node for node in (cause.node, other.node) if node})
    return _comparable(cause, nodes) == _comparable(other, nodes)


def _comparable(cause: Cause, nodes: tuple[str, ...]) -> str:
    """Normalize an error message by masking addresses, times, pids and node names."""
    text = cause.error or ""
    if cause.pid is not None:
        text = re.sub(rf"(?<!\d){cause.pid}(?!\d)", "<pid>", text)
    for node in nodes:
        text = re.sub(rf"(?<![\w.-]){re.escape(node)}(?![\w.-])", "<node>", text)
    for pattern, instead in _CHANGING:
        text = pattern.sub(instead, text)
    if GAP in text:  # where it was shortened depends on the lengths of the replaced parts
        half = COMPARED_CHARACTERS // 2
        return text[:half] + text[-half:]
    return text[:COMPARED_CHARACTERS]


def _is_transient(cause: Cause) -> bool:
    """Return whether the error or one in its chain may be transient, ignoring quoted source lines."""
    lines = (cause.traceback or "").splitlines()
    messages = [line for line in lines if line and not line[0].isspace()]
    messages = [
        line
        for line in messages
        if not line.startswith(("Traceback ", "During handling", "The above"))
    ]
    return any(_TRANSIENT.search(line) for line in (cause.error or "", *messages))


def _quoted(cause: Cause) -> str:
    """Format the error on one line with its rank and node, since it may be specific to that node."""
    text = " ".join((cause.error or "").split()).rstrip(".")
    return f"{text} (worker {cause.rank} on node {cause.node})"
