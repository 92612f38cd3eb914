"""Running the self-test's checks in order, and cleaning up afterwards."""

from __future__ import annotations

import contextlib
import getpass
import platform
import time
from collections.abc import AsyncIterator, Callable, Collection
from urllib.parse import urlsplit

from msgspec.structs import replace

from distroml import __version__
from distroml.client.asynchronous import AsyncClient
from distroml.errors import DistroMLError, InvalidRequest, NotBuilt
from distroml.model.levels import Feature
from distroml.sdk.selftest.checks import CHECKS, Selftest, TooSmall
from distroml.sdk.selftest.findings import Check, Finding, Status, worst
from distroml.sdk.selftest.hardware import aliases
from distroml.sdk.selftest.jobs import Jobs, NoRoom
from distroml.sdk.selftest.privacy import scrubbed
from distroml.sdk.selftest.report import Report, report_of
from distroml.sdk.selftest.verdicts import failed, faults, skipped


async def run(
    client: AsyncClient,
    tell: Callable[[str], None],
    *,
    quick: bool = False,
    only: Collection[str] = (),
    project: str | None = None,
) -> Report:
    """Run the self-test and return an anonymized report.

    Args:
        tell: a callback that receives progress messages. Unlike the report, these contain real names.
        only: the checks to run after the inventory; all by default.

    Raises:
        DistroMLError: the self-test could not start, for example because the caller may not submit jobs.
    """
    if unknown := [name for name in only if name not in CHECKS]:
        raise InvalidRequest(f"There is no check {unknown[0]!r}; use: {', '.join(CHECKS)}.")
    if (level := (await client.cluster())["level"]) < Feature.GPU_ASSIGNMENT:
        raise NotBuilt(
            f"A self-test needs level {Feature.GPU_ASSIGNMENT}, and the cluster works at {level}. Upgrade all nodes, and run "
            "'distroml upgrade finish'."
        )
    nodes, gpus = (await client.nodes())["nodes"], await client.gpus()
    test = Selftest(client, Jobs(client, project), quick, nodes, gpus)
    tell("Nodes: " + ", ".join(f"{alias} is {name}" for name, alias in aliases(nodes).items()))
    names = [name for name in CHECKS if not only or name in ("inventory", *only)]
    checks: list[Check] = []
    kept: set[str] = set()
    try:
        for number, name in enumerate(names, 1):
            tell(f"[{number}/{len(names)}] {name}: {CHECKS[name][0]}")
            began, findings = time.monotonic(), []
            async for finding in _findings(test, name):
                kept.update(finding.jobs)
                findings.append(finding)
                tell(
                    f"  {finding.status:8}{finding.text}"
                    + (f": {finding.error}" if finding.error else "")
                )
            kept.update(job for finding in faults(test.devices).values() for job in finding.jobs)
            with contextlib.suppress(DistroMLError):  # tried again at the end
                await test.jobs.clear(kept)
            status = worst(finding.status for finding in findings)
            seconds = round(time.monotonic() - began, 1)
            checks.append(Check(name, CHECKS[name][0], status, seconds, findings))
    finally:
        await _leave(test.jobs, kept, tell)
    private = _private_words(test)
    shareable = [
        replace(check, findings=[_shareable(finding, test, private) for finding in check.findings])
        for check in checks
    ]
    return report_of(shareable, version=__version__, quick=quick)


async def _findings(test: Selftest, name: str) -> AsyncIterator[Finding]:
    """Yield the findings of one check, followed by the reason if it stopped early."""
    try:
        async for finding in CHECKS[name][1](test):
            yield finding
    except TooSmall as error:
        yield skipped(str(error))
    except NoRoom as error:
        yield skipped("the rest, since a job did not get its slots", str(error))
    except DistroMLError as error:
        if not test.jobs.names:
            raise
        yield failed("a request to the cluster failed", error.detail)


async def _leave(jobs: Jobs, kept: set[str], tell: Callable[[str], None]) -> None:
    listing = f"'distroml jobs --group {jobs.group}'"
    try:
        await jobs.clear(kept)
    except DistroMLError as error:
        tell(f"Some jobs may be left; see {listing}. {error.detail}")
    else:
        if kept:
            tell(f"The jobs of what failed are kept; see {listing}.")


def _private_words(test: Selftest) -> set[str]:
    addresses = [*test.client.urls, *(node["http"] for node in test.nodes)]
    hosts = {
        urlsplit(address if "//" in address else f"//{address}").hostname or ""
        for address in addresses
    }
    hosts |= {platform.node(), *(word for device in test.devices for word in device.probe.private)}
    words = hosts | test.jobs.names
    words |= {host.partition(".")[0] for host in hosts if host[:1].isalpha()}
    with contextlib.suppress(KeyError, OSError, ImportError):  # this user has no name
        words.add(getpass.getuser())
    return words


def _shareable(finding: Finding, test: Selftest, private: set[str]) -> Finding:
    # A job's reason for waiting may name other users' jobs and projects, which no pattern could redact.
    is_others = finding.status is Status.SKIPPED
    error = "" if is_others else scrubbed(finding.error, aliases(test.nodes), private)
    return replace(finding, error=error)
