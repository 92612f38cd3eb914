"""The entry point ``python -m distroml.runtime.worker.replay DIRECTORY [pdb]``, started by ``distroml.sdk.replay``.

It reads ``order.json`` from the directory, and writes ``report.json`` or ``problem.json``. With ``pdb``, it repeats the
replay and breaks at the report's finding. Two runs are needed because the first harmful value is known only afterwards.
"""

from __future__ import annotations

import contextlib
import os
import sys
from bdb import BdbQuit
from os import _exit  # the user's code may replace os._exit
from pathlib import Path

import msgspec

from distroml.common.decoders import decode_json
from distroml.errors import DistroMLError
from distroml.runtime.control.replay_order import Order
from distroml.runtime.control.worker_side import console
from distroml.runtime.control.worker_side.error_text import printed, summary_of
from distroml.runtime.worker.replay import debugging, exports
from distroml.runtime.worker.replay.debugging import Debugger
from distroml.runtime.worker.replay.replaying import Replay
from distroml.runtime.worker.replay.report import Report, report_of

STDERR = 2
INTERRUPTED_EXIT = 130
_NEEDS_PROCESSES = (
    "The job's train_step calls dist.backward several times, changes parameters before it, or exchanges values. That needs a "
    "process for each worker, so such a job can be replayed only if it has one worker."
)


def _report(order: Order, directory: Path) -> None:
    digests = {export.step: exports.digest(export) for export in order.compared}
    if order.final_digest:
        digests[order.step] = order.final_digest
    replay, pid = Replay(order, directory, Debugger()), os.getpid()
    try:
        replay.run()
    except (Exception, SystemExit) as error:
        if os.getpid() != pid:
            raise  # a process that the user's code forked
        if problem := _problem(error, has_begun=replay.has_begun):
            (directory / "problem.json").write_bytes(msgspec.json.encode(problem))
            return
        console.say(printed(error))
        step = max(replay.computed.losses, default=order.from_step)
        replay.computed.error = f"an error after step {step}: {summary_of(error)}"
    report = report_of(order, replay.computed, digests)
    (directory / "report.json").write_bytes(msgspec.json.encode(report))


def _problem(error: BaseException, *, has_begun: bool) -> dict[str, str] | None:
    """Return why this machine cannot replay the job, or None if ``error`` is a result of the replay itself."""
    missing = error if isinstance(error, ModuleNotFoundError) else error.__cause__
    if isinstance(missing, ModuleNotFoundError):
        return {"slug": "missing-module", "detail": missing.name or str(missing)}
    if isinstance(error, DistroMLError) and error.extra.get("needs_one_part"):
        return {"slug": error.slug, "detail": _NEEDS_PROCESSES}
    if isinstance(error, DistroMLError) and (type(error) is not DistroMLError or not has_begun):
        return {"slug": error.slug, "detail": error.detail}
    return None


def _debug(order: Order, directory: Path) -> None:
    report = decode_json((directory / "report.json").read_bytes(), type=Report)
    finding = report.not_finite
    event = finding.event if finding and (finding.spoils_step or not report.error) else None
    debugger = Debugger(event, before_step=event is None and not report.error)
    with contextlib.suppress(BdbQuit):
        try:
            Replay(order, directory, debugger).run()
        except BdbQuit:
            raise
        except Exception as error:
            console.say(summary_of(error))
            debugging.after_error(error)


def main(directory: Path, *, debugs: bool) -> int:
    console.attach(STDERR)
    order = decode_json((directory / "order.json").read_bytes(), type=Order)
    try:
        (_debug if debugs else _report)(order, directory)
    except KeyboardInterrupt:
        return INTERRUPTED_EXIT
    return 0


if __name__ == "__main__":
    code = main(Path(sys.argv[1]), debugs=sys.argv[2:] == ["pdb"])
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
    _exit(code)  # threads of the user's code may never end
