"""``distroml project``: list, show, create, change and remove projects."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

from cyclopts import Parameter

from distroml.cli.context import Ctx, print_json, print_table, with_subcommands
from distroml.cli.terminal import say
from distroml.client import Json
from distroml.common.text.quantities import parse_size
from distroml.common.text.sizes import size
from distroml.errors import InvalidRequest

if TYPE_CHECKING:
    from distroml.client import types

_NONE: Final = ("none", "unlimited")
_LIMITS: Final = {
    "slots": "slots",
    "gpus": "gpus",
    "running_jobs": "running",
    "stored_bytes": "stored",
}
"""The display label of each quota limit."""
_EXAMPLES: Final[dict[Callable[[str], float], str]] = {
    int: "an integer from 0 up",
    float: "a number such as 2 or 0.5",
    parse_size: "a size such as 500GB or 1.5TiB",
}

project = with_subcommands("project")


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class Settings:
    """The options of ``create`` and ``set``.

    Args:
        description: what the project is for.
        weight: its share of a busy cluster, relative to other projects; initially 1.
        slots: maximum slots for all its jobs; 'none' removes this or any other limit.
        gpus: maximum GPUs for all its jobs.
        running_jobs: maximum number of jobs running at once.
        storage: storage quota for checkpoints, files and code, such as 500GB or 2TiB.
        preempt: when its jobs are preempted: for a higher priority, for another project's fair share, or both.
        opt_out: whether a job may set 'preemptible: false'.
        min_run: seconds for which a job is not preempted after it started; initially 60.
        store: URL at or below which its members may keep checkpoints and register datasets; may be repeated, or 'none'.
        worker_memory: maximum memory per worker, such as 16GiB.
        worker_cpus: maximum CPUs per worker.
    """

    description: str | None = None
    weight: int | None = None
    slots: str | None = None
    gpus: str | None = None
    running_jobs: str | None = None
    storage: str | None = None
    preempt: Literal["never", "priority", "share", "both"] | None = None
    opt_out: Annotated[bool | None, Parameter(negative="--no-opt-out")] = None
    min_run: int | None = None
    store: list[str] | None = None
    worker_memory: str | None = None
    worker_cpus: str | None = None

    def document(self) -> Json:
        """Return the options that were set, as a request body for the projects API."""
        quota = {
            **_limit("slots", "--slots", self.slots, int),
            **_limit("gpus", "--gpus", self.gpus, int),
            **_limit("running_jobs", "--running-jobs", self.running_jobs, int),
            **_limit("stored_bytes", "--storage", self.storage, parse_size),
        }
        preemption = _given(may_opt_out=self.opt_out, min_run_s=self.min_run)
        if self.preempt is not None:
            preemption["by_priority"] = self.preempt in ("priority", "both")
            preemption["over_share"] = self.preempt in ("share", "both")
        return {
            **_given(description=self.description, weight=self.weight),
            **_given(quota=quota or None, preemption=preemption or None),
            **_given(stores=[] if self.store == ["none"] else self.store),
            **_limit("worker_memory_bytes", "--worker-memory", self.worker_memory, parse_size),
            **_limit("worker_cpus", "--worker-cpus", self.worker_cpus, float),
        }


def _given(**fields: object) -> Json:
    return {name: value for name, value in fields.items() if value is not None}


def _limit(field: str, option: str, text: str | None, read: Callable[[str], float]) -> Json:
    """Parse a limit option into ``{field: value}``.

    The value is ``None`` for "none" or "unlimited". The result is empty if the option was not set.
    """
    if text is None:
        return {}
    if text.strip().lower() in _NONE:
        return {field: None}
    try:
        value = read(text)
    except ValueError:
        value = math.nan
    if not 0 <= value < math.inf:
        raise InvalidRequest(
            f"{option} must be {_EXAMPLES[read]}, or 'none'; not {text!r}.", field=option
        )
    return {field: value}


@project.command(name="ls", alias="list", sort_key=0)
def list_(*, ctx: Ctx) -> int:
    """List your projects, with their quota usage."""
    page = ctx.run(lambda client: client.projects())
    if ctx.json:
        print_json(page)
        return 0
    numbers = ("WEIGHT", *map(str.upper, _LIMITS.values()), "QUEUED", "PAUSED")
    rows = (
        (
            view["name"],
            view["weight"],
            *(_used(view, limit) for limit in _LIMITS),
            view["usage"]["queued_jobs"],
            view["usage"]["paused_jobs"],
            view["description"],
        )
        for view in page["projects"]
    )
    print_table(("NAME", *numbers, "DESCRIPTION"), rows, empty="No projects.", right=numbers)
    return 0


@project.command(sort_key=1)
def show(name: str, /, *, ctx: Ctx) -> int:
    """Show a project's settings and usage."""
    return _show(ctx, ctx.run(lambda client: client.project(name)))


@project.command(sort_key=2)
def create(name: str, /, *, settings: Settings | None = None, ctx: Ctx) -> int:
    """Create a project; without options it has no limits."""
    document = (settings or Settings()).document()
    return _show(ctx, ctx.run(lambda client: client.create_project(name, **document)))


@project.command(name="set", sort_key=3)
def set_(name: str, /, *, settings: Settings | None = None, ctx: Ctx) -> int:
    """Change some settings of a project."""
    document = (settings or Settings()).document()
    if not document:
        raise InvalidRequest(
            "Specify what to change, such as --slots 8; see 'distroml project set --help'."
        )
    return _show(ctx, ctx.run(lambda client: client.change_project(name, **document)))


@project.command(sort_key=4)
def rm(name: str, /, *, ctx: Ctx) -> int:
    """Delete a project that has no jobs; tokens lose their roles in it."""
    ctx.run(lambda client: client.remove_project(name))
    ctx.show({"name": name, "removed": True}, f"Project {name} is removed.")
    return 0


def _used(view: Mapping[str, Any], limit: str) -> str:
    """Format a project's usage against a limit, such as ``3 of 8``, or ``3`` if it is unlimited."""
    amounts = (
        amount for amount in (view["usage"][limit], view["quota"][limit]) if amount is not None
    )
    return " of ".join(
        size(amount) if limit == "stored_bytes" else str(amount) for amount in amounts
    )


def _show(ctx: Ctx, view: types.ProjectView) -> int:
    if ctx.json:
        print_json(view)
        return 0
    for label, value in _lines(view):
        if value:
            say(f"{label:<14} {value}")
    return 0


def _lines(view: types.ProjectView) -> Iterator[tuple[str, object]]:
    yield from ((name, view[name]) for name in ("name", "description", "weight"))
    yield from ((label, _used(view, limit)) for limit, label in _LIMITS.items())
    yield (
        "jobs",
        "{jobs} in all, {queued_jobs} queued, {paused_jobs} paused".format(**view["usage"]),
    )
    yield "preempted", _policy(view["preemption"])
    yield from (("store", url) for url in view["stores"])
    yield "worker memory", view["worker_memory_bytes"] and size(view["worker_memory_bytes"])
    yield "worker cpus", view["worker_cpus"]


def _policy(policy: types.PreemptionPolicy) -> str:
    cases = {
        "for a higher priority": policy["by_priority"],
        "above its fair share": policy["over_share"],
    }
    when = " and ".join(text for text, applies in cases.items() if applies)
    unless = ", unless a job opts out" if policy["may_opt_out"] else ""
    return f"{when}, after {policy['min_run_s']} s{unless}" if when else "never"
