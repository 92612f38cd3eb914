"""Verdicts on ranks and their child processes that were killed, by the kernel for memory or from outside."""

from __future__ import annotations

import re
from signal import Signals
from typing import Final

from distroml.model.jobs.evidence.ends import STANDBY, Kill, MemoryUser, Proof
from distroml.runtime.inspection.verdicts.ends import curves
from distroml.runtime.inspection.verdicts.ends.curves import Shape, mebibytes
from distroml.runtime.inspection.verdicts.ends.end import End
from distroml.runtime.inspection.verdicts.verdict import Verdict, VerdictKind

NEARLY_FULL: Final = 0.9
_AT_WORKERS_LIMIT: Final = "out of memory: killed at the worker's limit"
"""The beginning of the error with which a node reports a kill at the limit that it has set."""
_PROOFS: Final = {
    Proof.LOG: "The kernel's log names the process as the victim of its out-of-memory killer.",
    Proof.COUNTER: "The kernel's count of out-of-memory kills rose as the process died.",
}
_OUTSIDE_ADVICE: Final = "Look for who sent the signal: a person, the scheduler (preemption, a time limit), or the script itself."
_KILLED: Final = re.compile(r"killed by |exited with code ")
_LOADER_WORKER: Final = "pt_data_worker"


def kill(end: End) -> Verdict | None:
    """Return the verdict on a process that a signal has ended, or None."""
    number, facts, error = end.fatal_signal, end.ending.kill, end.cause.error or ""
    if facts is not None and facts.proof in _PROOFS:
        return _for_memory(end, facts)
    if error.startswith(_AT_WORKERS_LIMIT):
        problem, _, advice = error.removeprefix("out of memory: killed at the worker's ").partition(
            "; "
        )
        summary = f"{end.victim} was killed by SIGKILL: out of memory ({problem})"
        return end.verdict(VerdictKind.OUT_OF_MEMORY, summary, (), advice[:1].upper() + advice[1:])
    if number is None or (end.victim == end.who and any(found.frames for found in end.errors)):
        return None
    if not (end.errors or facts or _KILLED.match(error)):
        return None  # its node has killed it, and says why
    summary = f"{end.victim} was killed by {number.name}"
    if number is not Signals.SIGKILL:
        return _by_other_signal(end, number, summary)
    if facts is not None and facts.proof is Proof.INNOCENT:
        return _not_by_the_kernel(end, facts, summary)
    why = "The kernel's counters of out-of-memory kills cannot be read."
    if facts is not None and facts.proof is Proof.UNSURE:
        why = "The kernel has killed a process for memory on that host, but it may have been another one."
    elif facts is None:
        why = error if "memory" in error else "Nothing was recorded about memory."
    return end.verdict(
        VerdictKind.KILLED,
        f"{summary}; the evidence does not decide whether for lack of memory or from outside",
        [why, *(curves.lines(facts, end.rank) if facts else ())],
        "Look for 'Killed process' in that host's kernel log (dmesg), and at your scheduler's record of the job.",
    )  # fmt: skip


def _by_other_signal(end: End, number: Signals, summary: str) -> Verdict:
    causes = {
        Signals.SIGPIPE: "It wrote to a pipe or socket whose reader had gone.",
        Signals.SIGXCPU: "It has used up its CPU time (ulimit -t).",
        Signals.SIGXFSZ: "It wrote a file beyond the size limit (ulimit -f).",
    }
    if number in causes:
        return end.verdict(VerdictKind.KILLED, summary, [causes[number]])
    if number in (Signals.SIGTERM, Signals.SIGHUP):
        summary += " from outside, not by the kernel for memory"
    return end.verdict(VerdictKind.KILLED, summary, (), _OUTSIDE_ADVICE)


def _not_by_the_kernel(end: End, facts: Kill, summary: str) -> Verdict:
    evidence = ["The kernel's out-of-memory killer did not kill it."]
    used_mib = facts.curve[-1].total_mib if facts.curve else 0
    if facts.limit_mib and used_mib >= NEARLY_FULL * facts.limit_mib:
        return end.verdict(
            VerdictKind.KILLED,
            f"{summary} from outside, while memory was nearly full ({_limit(facts)})",
            evidence + curves.lines(facts, end.rank),
            "A scheduler or a service such as systemd-oomd may kill for memory before the kernel does. Look at its log.",
        )
    if used_mib:
        evidence[0] += f" {mebibytes(used_mib)} of {mebibytes(facts.limit_mib)} were in use."
    summary += " from outside, not for lack of memory"
    return end.verdict(VerdictKind.KILLED, summary, evidence, _OUTSIDE_ADVICE)


def _for_memory(end: End, facts: Kill) -> Verdict:
    victim = end.victim if end.fatal_signal is Signals.SIGKILL else f"a child process of {end.who}"
    summary = f"{victim} was killed by SIGKILL: out of memory ({_limit(facts)})"
    evidence, shape = [_PROOFS[facts.proof], *curves.lines(facts, end.rank)], curves.shape_of(facts)
    users = [user for user in facts.users if user.mib >= curves.NOTABLE * facts.limit_mib]
    other = next((user for user in users if user.rank != end.rank), None)
    if len(users) > 1 or other is not None:
        listed = (f"{_named(user)} ({mebibytes(user.mib)})" for user in users)
        evidence.append(f"The biggest processes: {', '.join(listed)}.")
    if facts.shared_mib >= curves.NOTABLE * facts.limit_mib > 0:
        shared = mebibytes(facts.shared_mib)
        evidence.append(f"Shared memory and files in memory, as in /dev/shm, took {shared}.")
    more = "raise the memory limit" if facts.is_cgroup else "use a host with more memory"
    advice = f"Use a smaller batch, fewer loader workers or fewer ranks per host, or {more}."
    is_bystander = shape is Shape.OTHERS or (other is not None and other.mib > 2 * facts.victim_mib)
    if shape is Shape.LEAK:
        summary += " after steady growth"
        advice = "Look for what each step adds and never frees, such as tensors kept in a list, or a cache."
    elif shape is Shape.SPIKE:
        summary += " after a sudden rise"
        advice = f"Look at what the script loads or builds at that point, or {more}."
    elif facts.shared_mib > max(facts.limit_mib / 3, other.mib if other else 0):
        summary += f"; shared memory took {mebibytes(facts.shared_mib)}"
        advice = f"Look at what fills /dev/shm or another tmpfs, or {more}."
    elif is_bystander:
        summary += "; it had not grown" if shape is Shape.OTHERS else ""
        summary += f"; {_named(other)} held {mebibytes(other.mib)}" if other else ""
        advice = f"The killed process need not be at fault. Look at what else used the memory, or {more}."
    return end.verdict(VerdictKind.OUT_OF_MEMORY, summary, evidence, advice)


def _limit(facts: Kill) -> str:
    if not facts.limit_mib:
        return "limit unknown"
    return f"{'cgroup limit' if facts.is_cgroup else 'the host has'} {mebibytes(facts.limit_mib)}"


def _named(user: MemoryUser) -> str:
    if user.rank is None:
        return f"process '{user.name}'"
    kinds = {"": "", STANDBY: "the standby process of ", _LOADER_WORKER: "a DataLoader worker of "}
    kind = kinds.get(user.name, f"process '{user.name}' of ")
    return f"{kind}rank {user.rank}"
