"""The subprocess that runs a drill. It takes a scratch folder as its argument, and one line of JSON on stdin.

It stops when its standard input closes. Both processes clean up, so nothing is left if either is killed.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import sys
from pathlib import Path

from msgspec.structs import replace

from distroml.cli import scratch, terminal
from distroml.cli.context import print_json
from distroml.cli.main import EXIT_DEFECT, EXIT_INTERRUPTED
from distroml.client.code.package import Package
from distroml.client.code.selection import Reason
from distroml.client.submission import Submission, prepare
from distroml.common.decoders import decode_json
from distroml.errors import DistroMLError
from distroml.local_cluster import LocalCluster
from distroml.local_cluster.drill import text, verdicts
from distroml.local_cluster.drill.patch import files, proof
from distroml.local_cluster.drill.patch.proposal import Proposal, propose
from distroml.local_cluster.drill.patch.sources import NoPatch
from distroml.local_cluster.drill.plan import Plan, Request, plan
from distroml.local_cluster.drill.records import Kill
from distroml.local_cluster.drill.runs import ARRIVAL_S, Runner
from distroml.runtime.accelerators.discovery import GpuDiscovery
from distroml.spec.gpus import VISIBLE_GPUS


async def _drill(request: Request, folder: Path) -> tuple[verdicts.Report, bytes]:
    _cancel_when_input_closes()
    discovery = GpuDiscovery(os.environ)
    await discovery.refresh()
    planned = plan(request, [device.uuid for device in discovery.devices or ()])
    submission = prepare(planned.document)
    for line in (*planned.notes, *submission.notes):
        terminal.note(line)
    os.chdir(folder)  # the nodes must not import the user's files in place of modules
    cluster = _cluster(planned, folder)
    # The nodes are killed at the end, which is faster than a shutdown; none of their data is needed.
    for node in cluster.nodes.values():
        node.start(cluster.environ)
    await cluster.wait_ready()
    async with cluster.client(timeout_s=request.request_timeout_s) as client:
        report, diff = await _compare(Runner(request, submission, cluster, client))
    if report.verdict is verdicts.Verdict.PROGRAM_FAILED:
        report.notes.extend(_hints(submission))
    return report, diff


async def _compare(runner: Runner) -> tuple[verdicts.Report, bytes]:
    """Run the drill, and return its report and the diff of its patch."""
    request, package = runner.request, runner.submission.package or Package()
    terminal.note(f"Running {request.steps} steps without failures")
    calm = await runner.run("calm", observes=True)
    found: Proposal | NoPatch
    try:  # at once, since the user may go on editing
        found = propose(*files.observed(runner.stacks, package))
    except NoPatch as error:
        found = error
    except Exception as error:  # the rest of the drill does not depend on it
        found = NoPatch(f"The search for the loops failed; please report this: {error!r}")
    if (step := verdicts.kill_step(calm, request.kill_step)) is None:
        return verdicts.judge(calm), b""
    kill = Kill(rank=request.kill_rank, step=step, node=request.lose_node)
    terminal.note(f"Running {calm.steps} steps again, and killing {text.victim(kill)}")
    killed, again = await runner.run("killed", kill), None
    if verdicts.needs_second_calm_run(calm, killed):
        terminal.note(
            "The weights differ; running without failures again to see whether they always do"
        )
        again = await runner.run("calm_again")
    report = verdicts.judge(calm, killed, again)
    if not proof.is_unprotected(calm, report):
        return report, b""
    if isinstance(found, NoPatch):
        return replace(report, patch=verdicts.Patch(reason=str(found))), b""
    if reason := proof.why_not_tried(found, report):
        patch = proof.unproved(found, package.root, reason)
    else:
        kill = replace(kill, node=False)  # the cluster cannot spare a second node
        places = " and ".join(mark.place for mark in found.marks)
        terminal.note(f"Running a copy with a patch at {places}, and killing {text.victim(kill)}")
        copy = runner.patched({file: change.new for file, change in found.changes.items()})
        patch = proof.judge(found, package.root, calm, await copy.run("patched", kill))
    if patch.proved and request.apply:
        patch.reason = files.apply(package.root, found.changes)
        patch.applied = not patch.reason
    return replace(report, patch=patch), proof.diff_of(found, package.root)


def _cluster(planned: Plan, folder: Path) -> LocalCluster:
    cluster = LocalCluster(
        folder,
        nodes=len(planned.gpus),
        slots=planned.slots,
        # Ranks that wait for the kill must not trigger hang detection.
        arguments=["--hang-floor-ms", str(round(1.5 * ARRIVAL_S * 1000))],
        environ={**os.environ, scratch.MARK: str(folder)},
        auth=True,  # other users of this host can reach loopback too
    )
    for node, gpus in zip(cluster.nodes.values(), planned.gpus, strict=True):
        node.own_environ[VISIBLE_GPUS] = ",".join(gpus)
        node.log_path = folder / f"node-{node.name}.log"
    return cluster


def _hints(submission: Submission) -> list[str]:
    """Return hints on why a program may fail in a drill although it works when run directly."""
    hints = []
    left_out = submission.package.left_out if submission.package else {}
    if {Reason.GIT, Reason.IGNORE_FILE} & set(left_out.values()):
        hints.append(
            "As with submit, ignored files were left out. If the program reads one, pass its absolute path, or add '!/PATH' "
            "to .distromlignore."
        )
    if submission.document["in_place"]:
        hints.append("If it fails only without --no-in-place, please report that as our fault.")
    return hints


def _cancel_when_input_closes() -> None:
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None

    def cancel() -> None:
        loop.remove_reader(sys.stdin)
        task.cancel()

    loop.add_reader(sys.stdin, cancel)
    loop.add_signal_handler(signal.SIGTERM, cancel)


def _run(request: Request, folder: Path) -> int:
    try:
        report, diff = asyncio.run(_drill(request, folder))
    finally:
        if request.logs:
            for file in (*folder.glob("*.log"), *folder.glob("*/*.log"), *folder.glob("*.jsonl")):
                shutil.copy(file, Path(request.logs, "-".join(file.relative_to(folder).parts)))
    if request.logs and diff:
        Path(request.logs, "drill.patch").write_bytes(diff)
    if request.json:
        print_json(report)
    else:
        _print_diff(diff)
        for line in text.lines_of(report):
            terminal.say(line)
    return verdicts.EXIT_CODES[report.verdict]


def _print_diff(diff: bytes) -> None:
    """Print a diff. A pipe or a file gets its exact bytes, without which ``patch`` would refuse it."""
    if diff and sys.stdout.isatty():
        for line in (b"", *diff.splitlines()):
            terminal.say(line.decode(errors="replace"))
    else:
        sys.stdout.buffer.write(diff)


def main(folder: Path) -> int:
    """Carry out the request on standard input, and return the exit code."""
    terminal.prepare()
    try:
        return _run(decode_json(sys.stdin.buffer.readline(), type=Request), folder)
    except asyncio.CancelledError:
        return EXIT_INTERRUPTED
    except DistroMLError as error:
        terminal.note(f"distroml: {error.detail}")
        return error.exit_code
    except Exception:  # Python's own exit code, 1, would be taken for a verdict
        sys.excepthook(*sys.exc_info())
        return EXIT_DEFECT
    finally:
        scratch.remove(folder)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
