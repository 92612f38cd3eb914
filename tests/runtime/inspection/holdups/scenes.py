"""Ranks at typical places, as their processes report them, and what is concluded from that."""

import json

from distroml.model.jobs.evidence.stacks import Stacks
from distroml.model.reports import ProgramEnd, WorkerFact, WorkerPhase
from distroml.runtime.inspection.dumps import merged
from distroml.runtime.inspection.holdups.finding import holdup_in
from distroml.runtime.inspection.holdups.standings import Process, standing_of
from distroml.runtime.inspection.probing import STOPPED, Dump
from distroml.runtime.inspection.verdicts.hangs import verdict_from
from distroml.runtime.inspection.verdicts.verdict import Setting
from distroml.spec import JobSpec

PYTHON = "/usr/lib/python3.12"
TORCH = f"{PYTHON}/site-packages/torch"
MAIN = ("/home/me/train.py", 90, "<module>")
READ = ("/home/me/train.py", 7, "read_shard")
BACKWARD = (f"{TORCH}/autograd/graph.py", 979, "_engine_run_backward")
TIMEOUT = "RuntimeError: [unbound_buffer.cc:78] Timed out waiting 8000ms for recv operation"
CLOSED = "RuntimeError: [pair.cc:553] Connection closed by peer"


def c10d(function):
    return (f"{TORCH}/distributed/distributed_c10d.py", 3000, function)


def group(entered, pending=None, tensors="float[5]", *, name="0", ranks=(), is_over=False):
    """Return the progress of a rank that has entered ``entered`` collectives, of which the last may be pending."""
    last = {"number": entered, "name": pending or "all_reduce", "tensors": tensors}
    completed = entered - (pending is not None and not is_over)
    return {
        "name": name,
        "ranks": ranks,
        "entered": entered,
        "completed": completed,
        "recent": [last],
    }


def process(*frames, states="SSSS", forced=False, root=MAIN, **account):
    lines = [f'  File "{f}", line {n} in {name}\n' for f, n, name in reversed((root, *frames))]
    text = "Thread 0x1 [MainThread] (most recent call first):\n" + "".join(lines)
    return Process(Dump(text, forced, "/home/me", account=json.dumps(account)), states)


def rank(*frames, children=(), fact=None, **details):
    return [process(*frames, **details), *children], fact or {}


def reading(**details):
    return rank(READ, **{"groups": [group(10)]} | details)


def waiting(call="all_reduce", tensors="float[5]", **details):
    return rank(c10d(call), groups=[group(11, call, tensors)], **details)


def failed(error=TIMEOUT, call="all_reduce", *, has_dump=True, **details):
    dump = process(c10d(call), error=error, groups=[group(11, call, is_over=True)], **details)
    return [dump] * has_dump, {"program_end": ProgramEnd(exit_code=1, at=0.0, error=error)}


SUSPENDED = [Process(Dump(problem=STOPPED), "TTTT")], {}
SILENT = [Process(Dump(problem="did not respond within 1.2 s"), "SSSS")], {}
FINISHED = [], {"phase": WorkerPhase.FINISHING}


def queued(
    has_started, entered=11, *, size_bytes=20, name="nccl:0", ranks=(), others=(), **details
):
    """Return a rank whose process has queued an all-reduce for its GPU, and has run ahead."""
    own = group(entered, "all_reduce", name=name, ranks=ranks)
    own |= {"has_started": has_started, "pending_bytes": size_bytes}
    gpu = {} if has_started else {"device": "cuda:3", "gpu": "GPU-0123456789"}
    return rank(groups=[own, *others], states="RRRR", line="loss.item()", **gpu | details)


def stacks_of(*ranks):
    parts = []
    for number, (processes, fields) in enumerate(ranks):
        fields = {"phase": WorkerPhase.TRAINING} | fields
        fact = WorkerFact(job_id="j", run_id="r", generation=1, rank=number, **fields)
        parts.append(Stacks(standings=(standing_of(fact, processes),)))
    return merged(parts)


def holdup_of(*ranks):
    return holdup_in(stacks_of(*ranks), range(len(ranks)))


def setting(count, **fields):
    """Return the setting of a launcher whose ranks run on the hosts h0, h1 and so on."""
    nodes = {number: f"h{number}" for number in range(count)}
    return Setting(spec=JobSpec(**fields), nodes=nodes, launcher_host="h0")


def verdict_of(*ranks):
    return verdict_from(holdup_of(*ranks), setting(len(ranks)))
