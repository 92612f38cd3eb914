"""The client's cluster check, which combines one node's diagnosis with a probe of every node's API."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Literal, TypedDict, TypeVar, cast

from msgspec.structs import replace

from distroml.client.calls.base import Calls, blocking
from distroml.client.transport.session import Transport
from distroml.client.transport.target import Target
from distroml.errors import ConfigError, DistroMLError, PermissionDenied, Unauthorized

ASK_TIMEOUT_S = 5.0
MAX_AT_ONCE = 64

if TYPE_CHECKING:
    from distroml.client import types

    _Diagnoses = Mapping[str, types.Diagnosis | DistroMLError]
    _Healths = Mapping[str, types.HealthView | DistroMLError]

_Response = TypeVar("_Response")


class DoctorReport(TypedDict):
    """The findings of ``doctor``, by check. ``seen_from`` is the diagnosing node, or ``None`` if there was none."""

    seen_from: str | None
    checks: dict[str, list[types.Finding]]
    errors: int
    warnings: int


class DoctorCalls(Calls):
    """The ``AsyncClient`` method that diagnoses a cluster."""

    async def doctor(self) -> DoctorReport:
        """Check the cluster's health, and return the findings.

        Unreachable nodes are reported as findings rather than raised, even if no node responds.
        """
        target, timeout_s = self._transport.target, min(self._transport.timeout_s, ASK_TIMEOUT_S)
        diagnoses: _Diagnoses = await _ask_each(
            target, target.urls, "/api/cluster/diagnosis", timeout_s
        )
        diagnosis = _best(diagnoses)
        urls = dict.fromkeys([*target.urls, *(diagnosis["urls"].values() if diagnosis else ())])
        # The token goes only to the nodes that the user has named.
        healths: _Healths = await _ask_each(replace(target, token=None), urls, "/health", timeout_s)
        api = _api(diagnosis, healths) if diagnosis else _api_alone(diagnoses, healths)
        checks = {**(diagnosis["checks"] if diagnosis else {}), "api": list(api)}
        severities = [finding["severity"] for findings in checks.values() for finding in findings]
        return {
            "seen_from": diagnosis["self"] if diagnosis else None,
            "checks": checks,
            "errors": severities.count("error"),
            "warnings": severities.count("warning"),
        }


class BlockingDoctorCalls:
    """The synchronous version of ``DoctorCalls.doctor``, for ``Client``."""

    doctor = blocking(DoctorCalls.doctor)


async def _ask_each(
    target: Target, urls: Iterable[str], path: str, timeout_s: float
) -> Mapping[str, _Response | DistroMLError]:
    """Send ``GET path`` to all URLs concurrently, and return the response or error of each."""
    at_once = asyncio.Semaphore(MAX_AT_ONCE)

    async def ask(url: str) -> tuple[str, _Response | DistroMLError]:
        transport = Transport(replace(target, urls=(url,)), timeout_s)
        try:
            async with at_once:
                return url, cast(_Response, await transport.call("GET", path))
        except DistroMLError as error:
            return url, error
        finally:
            await transport.close()

    return dict(await asyncio.gather(*map(ask, urls)))


def _best(diagnoses: _Diagnoses) -> types.Diagnosis | None:
    """Return the diagnosis of the best-informed node, or ``None`` if no node returned one.

    Nodes that know a leader are preferred, then those with reports from the most nodes. If there is no diagnosis
    because of the caller's credentials or configuration, that error is raised.
    """
    received = [result for result in diagnoses.values() if not isinstance(result, DistroMLError)]
    for error in () if received else diagnoses.values():
        if isinstance(error, Unauthorized | PermissionDenied | ConfigError):
            raise error
    return max(received, key=lambda view: (bool(view["leader"]), len(view["heard"])), default=None)


def _api(diagnosis: types.Diagnosis, healths: _Healths) -> Iterator[types.Finding]:
    """Yield findings for nodes whose API is unreachable from here or contradicts the diagnosis."""
    names = {url: name for name, url in diagnosis["urls"].items()}
    for url, health in healths.items():
        name = names.get(url)
        if isinstance(health, DistroMLError):
            if name is None or name in diagnosis["heard"]:  # others are known to be down
                advice = "Clients here cannot use it. If they should, check its --http-url and the firewall."
                yield _finding("warning", name, health.detail, advice)
        elif name is not None and health["node"] != name:
            problem = f"its URL {url} leads to node {health['node']} from here"
            yield _finding("note", name, problem, "Give it an --http-url of its own.")
        elif health["node"] not in diagnosis["heard"]:
            problem = f"it runs, but {diagnosis['self']} gets no reports from it; its status: {health['reason'] or 'no problem'}"
            advice = (
                "Check the network between them, and their logs for refused links. After a restore it may be part of "
                "the old cluster: then stop it, move its directory 'raft' away, and start it with --join."
            )
            yield _finding("error", health["node"], problem, advice)


def _api_alone(diagnoses: _Diagnoses, healths: _Healths) -> Iterator[types.Finding]:
    """Yield findings from ``/health`` alone, for when no node returns a diagnosis, as with older versions."""
    for url, health in healths.items():
        if isinstance(health, DistroMLError):
            yield _finding("error", None, health.detail, "")
            continue
        if health["reason"]:
            yield _finding("error", health["node"], health["reason"], "Its log has more.")
        problem = f"nothing else was checked, since {url} gives no diagnosis: {diagnoses[url]}"
        advice = (
            f"It runs version {health['version']}. Upgrade it, or name another node with --url."
        )
        yield _finding("error", health["node"], problem, advice)


def _finding(
    severity: Literal["error", "note", "warning"], node: str | None, problem: str, advice: str
) -> types.Finding:
    return {"severity": severity, "node": node, "problem": problem, "advice": advice}
