"""Gang scheduling: each project has a strict line, and the projects take turns by their weights.

Pure; called by ``reconciler`` with one ``Request`` per job that waits for slots and one ``Host`` per node that
may get work. A line goes by priority, then those recovering from a failure, then by submission. The next job
is always the first of the project with the fewest slots per weight.

The first job that finds too few slots blocks all lines: nothing may take the slots it waits for, else a large
job would starve. One that waits for jobs of its own project to end, as under a quota, blocks only its own line.
One that is larger than the cluster or its quota, or with ``one_node`` than every node, is skipped, since waiting for
it would be for nothing.
"""

from __future__ import annotations

import heapq
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.usage import Usage, exceeded
from distroml.projects import Project
from distroml.runtime.coordinator.company import companies, distance, in_company, largest
from distroml.runtime.coordinator.fair_share import Tenant, fair_shares
from distroml.runtime.coordinator.placement import (
    Host,
    Placement,
    Request,
    place_alike,
    place_spares,
    without,
)
from distroml.runtime.coordinator.shortfall import (
    TO_SPREAD,
    absent,
    need,
    no_node_holds,
    offer,
    remedy,
)
from distroml.runtime.coordinator.worker_versions import of_version, shortage

FOREIGN: Final = "a job of another project"
"""All that a project is ever told of the others."""


class Head(Struct, frozen=True, kw_only=True):
    """The job that holds up its project's line."""

    request: Request
    by_quota: bool = False
    behind: bool = False
    """A job of another project has the first claim to free slots."""


class Schedule(Struct, frozen=True, kw_only=True):
    """Where each job goes that starts now, and why each of the others waits; both in queue order."""

    placements: dict[str, Placement]
    waiting: dict[str, str]
    left: dict[str, Host] = {}
    """What is free after that, for running jobs to grow into."""
    blocked: bool = False
    """True if a job is waiting for slots, in which case running jobs may not grow into them."""
    heads: dict[str, Head] = {}
    """By project, in queue order."""
    tenants: dict[str, Tenant] = {}
    """With the jobs that start now."""
    shares: dict[str, Fraction] = {}

    def may_grow(self, project: str) -> bool:
        """Whether no waiting job needs what the project's running ones would grow into."""
        tenant = self.tenants[project]
        none_may_start = exceeded(tenant.quota, Usage(running_jobs=1), tenant.used)
        return not self.blocked and (project not in self.heads or bool(none_may_start))


def schedule(
    requests: Iterable[Request],
    hosts: Iterable[Host],
    tenants: Mapping[str, Tenant] | None = None,
    *,
    returning_slots: int = 0,
    unfit: Sequence[str] = (),
) -> Schedule:
    """Place gangs in queue order; ``hosts`` and ``requests`` may come in any order.

    A project that is not among ``tenants`` has no quota and uses nothing. ``returning_slots`` are slots of
    nodes lost a moment ago. Nothing is placed on them, but a job that fits only with them keeps its place in
    the line. ``unfit`` gives the reason for each node that offers none.
    """
    lines: defaultdict[str, deque[Request]] = defaultdict(deque)
    queue = sorted(requests, key=_line_order)
    if len(tenants or ()) > 1:
        # A run that recovers counts against its project's share. Behind a higher job it would lose its slots to other
        # projects and still count, so that neither of the two might ever start.
        queue.sort(key=lambda request: not request.recovering)
    for request in queue:
        lines[request.project].append(request)
    known = {name: Tenant(project=Project(name=name)) for name in lines} | dict(tenants or {})
    serving = _Pass(hosts, known, lines, returning_slots, unfit)
    turns = sorted(_turn_order(known[name], line[0]) for name, line in lines.items())
    while turns:
        project = heapq.heappop(turns)[-1]
        line = lines[project]
        serving.serve(line.popleft())
        if line:
            heapq.heappush(turns, _turn_order(serving.tenants[project], line[0]))
    return serving.finish()


def _line_order(request: Request) -> tuple[int, bool, int, str]:
    return (-request.priority, not request.recovering, request.submit_index, request.job_id)


def _turn_order(tenant: Tenant, first: Request) -> tuple[bool, bool, float, float, int, str]:
    """A failure costs a project no slots, and those freed for a job go to that job."""
    return (
        not first.recovering,
        not first.nominated,
        tenant.load,
        tenant.debt,
        first.submit_index,
        first.project,
    )


class _Pass:
    """One pass over the queue: what is still free, and what was decided so far."""

    def __init__(
        self,
        hosts: Iterable[Host],
        tenants: Mapping[str, Tenant],
        lines: Mapping[str, Sequence[Request]],
        returning_slots: int,
        unfit: Sequence[str],
    ) -> None:
        self.tenants = dict(tenants)
        self._left = {host.node: host for host in hosts}
        self._groups = companies(self._left.values())
        self._slots = sum(one.slots for one in self._left.values())
        self._total = returning_slots + sum(
            one.slots for one in self._left.values() if not one.closed
        )
        self._most = returning_slots + largest(self._left.values(), self._groups)
        self._largest_node = max(
            (one.slots for one in self._left.values() if not one.closed), default=0
        )
        self._most_on_one = max(returning_slots, self._largest_node)
        self._offered = offer(self._left.values())
        self._absent = absent(unfit)
        possible = {
            name: [one for one in line if not (one.one_node and one.least > self._most_on_one)]
            for name, line in lines.items()
        }
        self._shares = fair_shares(self._total, tenants, possible)
        self._contested = len(lines) > 1
        self._starting: list[tuple[Request, Placement]] = []
        self._waiting: dict[str, str] = {}
        self._heads: dict[str, Head] = {}
        self._blocked = False

    def serve(self, request: Request) -> None:
        """Place the next job, or note why it waits."""
        reason = (
            self._skipped(request)
            or self._in_line(request)
            or self._over_quota(request)
            or self._place(request)
        )
        if reason:
            self._waiting[request.job_id] = reason

    def finish(self) -> Schedule:
        """Give the jobs that start their spares, from what all ranks have left."""
        placements: dict[str, Placement] = {}
        for request, placed in self._starting:
            tenant, version = (
                self.tenants[request.project],
                self._left[placed.members[0].node].worker_protocol,
            )
            alike = in_company(
                of_version(self._left, version), (one.node for one in placed.members)
            )
            if request.one_node:
                alike = {placed.members[0].node: self._left[placed.members[0].node]}
            wanted = tenant.spares_allowed(request.spares, gpus=request.gpus)
            spares = place_spares(wanted, len(placed.members), alike)
            self._left = without(self._left, spares)
            self.tenants[request.project] = tenant.with_spares(len(spares), gpus=request.gpus)
            placements[request.job_id] = replace(placed, spares=spares)
        return Schedule(
            placements=placements,
            waiting=self._waiting,
            left=self._left,
            blocked=self._blocked,
            heads=self._heads,
            tenants=self.tenants,
            shares=self._shares,
        )

    # Each of these returns why the job waits, or nothing.

    def _skipped(self, request: Request) -> str:
        tenant = self.tenants[request.project]
        if tenant.full and not request.recovering:
            return f"project '{request.project}' stores all that its quota allows; remove jobs or checkpoints, or have the quota raised"
        if limit := exceeded(tenant.quota, request.usage(request.least)):
            return (
                f"it needs more than the quota of project '{request.project}', which is {limit} now"
            )
        return ""

    def _in_line(self, request: Request) -> str:
        head = self._heads.get(request.project)
        # A job that recovers holds its part of the quota, so the head may be waiting for it to end.
        if head is None or (head.by_quota and request.recovering):
            return ""
        return self._short_of_slots(request, f"ahead of it: {head.request.job_id}")

    def _over_quota(self, request: Request) -> str:
        tenant = self.tenants[request.project]
        limit = exceeded(tenant.quota, request.usage(request.least), tenant.used)
        if not limit:
            return ""
        if too_large := self._too_large(request):
            return too_large
        self._hold_up(request, by_quota=True)
        return f"project '{request.project}' has a quota of {limit}, and its other jobs leave too little of that"

    def _place(self, request: Request) -> str:
        placed = (
            None
            if self._blocked or request.least > self._slots
            else place_alike(self._capped(request), self._left.values(), self._groups)
        )
        if placed is None:
            return self._too_large(request) or self._wait_for_slots(request)
        self._left = without(self._left, placed.members)
        self._offered = offer(self._left.values())
        more = request.usage(len(placed.members))
        self.tenants[request.project] = self.tenants[request.project].using(more)
        is_short = len(placed.members) < request.workers
        all_new = len(placed.joining) == len(placed.members)
        moves = request.one_node and bool(request.survivors) and all_new
        held = request.held or (request.held_if_short if is_short or moves else "")
        if not held:
            self._starting.append((request, placed))
        return held

    def _too_large(self, request: Request) -> str:
        if request.one_node and self._largest_node and request.least > self._most_on_one:
            advice = no_node_holds(request.least, self._largest_node)
            return self._short_of_slots(request, self._absent, advice)
        if request.least > self._total:
            return self._short_of_slots(request, self._absent or remedy(request.least))
        if request.least > self._most:
            return self._short_of_slots(
                request, self._absent, "more than nodes offer that reach each other"
            )
        return ""

    def _wait_for_slots(self, request: Request) -> str:
        if self._hold_up(request).behind:
            return self._short_of_slots(request, f"ahead of it: {FOREIGN}")
        if request.one_node:
            free = sum(max(0, one.free) for one in self._left.values() if not one.closed)
            advice = TO_SPREAD if free >= request.least else ""
            return self._short_of_slots(request, self._absent, request.held, advice)
        versions = shortage(request.least, self._left.values())
        apart = distance(request.least, self._left.values(), self._groups)
        return self._short_of_slots(request, self._absent, versions, apart, request.held)

    def _short_of_slots(self, request: Request, *more: str) -> str:
        needs = need(request.least, request.workers, one_node=request.one_node)
        return "; ".join(filter(None, (needs, self._offered, *more)))

    def _hold_up(self, request: Request, *, by_quota: bool = False) -> Head:
        """Block the job's line, and the others too if what they leave free can start it."""
        tenant = self.tenants[request.project]
        head = self._heads[request.project] = Head(
            request=request, by_quota=by_quota, behind=self._blocked
        )
        waits_for_own = by_quota or tenant.used.slots + request.least > self._total
        is_due = request.recovering or (request.nominated and tenant.releasing)
        self._blocked |= is_due or not waits_for_own
        return head

    def _capped(self, request: Request) -> Request:
        """An elastic job starts within its quota and, while other projects wait, within its fair share."""
        tenant = self.tenants[request.project]
        most = tenant.ranks_allowed(request)
        if self._contested and not request.recovering:
            most = min(most, int(self._shares[request.project]) - tenant.used.slots)
        return replace(request, workers=max(most, request.least), fewest=request.least)
