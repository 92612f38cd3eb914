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
from distroml.client.code.selection import Reason
from distroml.client.submission import Submission, prepare
from distroml.common.decoders import decode_json
from distroml.errors import DistroMLError
from distroml.local_cluster.drill import hosts, text, verdicts
from distroml.local_cluster.drill.plan import Request, plan
from distroml.local_cluster.drill.runs import Runner
from distroml.local_cluster.drill.trials import compare
from distroml.runtime.accelerators.discovery import GpuDiscovery


async def _drill(request: Request, folder: Path) -> tuple[verdicts.Report, bytes]:
    _cancel_when_input_closes()
    discovery = GpuDiscovery(os.environ)
    await discovery.refresh()
    planned = plan(request, [device.uuid for device in discovery.devices or ()], os.environ)
    submission = prepare(planned.document)
    for line in (*planned.notes, *submission.notes, f"Drilling: {planned.command}"):
        terminal.note(line)
    os.chdir(folder)  # the nodes must not import the user's files in place of modules
    async with hosts.opened(request, planned, submission, folder) as host:
        report, diff = await compare(Runner(request, host, submission, folder))
    if report.verdict is verdicts.Verdict.PROGRAM_FAILED:
        report.notes.extend(_hints(submission))
    return replace(report, command=planned.command), diff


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
        hints.append("If it fails only with --in-place, please report that as our fault.")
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
            for file in (
                *folder.glob("*.log"),
                *folder.glob("[a-c]/*.log"),
                *folder.glob("*.jsonl"),
            ):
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
