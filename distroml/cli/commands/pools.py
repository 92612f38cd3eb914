"""``distroml forecast`` and ``distroml pool``."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Parameter

from distroml.cli.context import Ctx, local_time, print_json, print_table, with_subcommands
from distroml.cli.durations import parse_duration
from distroml.cli.terminal import say
from distroml.client import AsyncClient
from distroml.common.text.printable import printable
from distroml.common.text.quantities import counted
from distroml.errors import ConfigError, InvalidRequest
from distroml.spec.node_labels import parse_labels

if TYPE_CHECKING:
    from distroml.client import types

pool = with_subcommands("pool")

_HOLDS = {
    "quota": "their project's quota",
    "storage": "their project's limit on stored bytes",
    "dependency": "other jobs that they follow",
}
_NOTES = {
    "unconfirmed": "the restore is not confirmed",
    "only_copy": "keeps hosts for their files",
    "stuck": "a host does not leave",
    "strays": "the provider lists unknown hosts",
}


def forecast(*, ctx: Ctx) -> int:
    """Show which kinds of slots are missing or idle, and what pools will add."""
    response = ctx.run(lambda client: client.forecast())
    if ctx.json:
        print_json(response)
        return 0
    print_table(
        ("MISSING", "JOBS", "SELECTOR", "GPU", "OUTLOOK"),
        (
            (
                shortage["slots"],
                shortage["jobs"],
                shortage["selector"],
                shortage["gpu_model"] or "any" if shortage["gpus"] else "",
                f"{shortage['outlook']}: {shortage['job_id']}: {shortage['reason']}"
                if shortage.get("reason")
                else shortage["outlook"],
            )
            for shortage in response["missing"]
        ),
        empty="No slot is missing.",
        right=("MISSING", "JOBS"),
    )
    say()
    print_table(
        ("IDLE", "GPUS", "WHOLE HOSTS", "POOL", "GPU"),
        (
            (idle["slots"], idle["gpus"], idle["hosts"], idle["pool"], idle["gpu_model"])
            for idle in response["idle"]
        ),
        empty="No slot is idle.",
        right=("IDLE", "GPUS", "WHOLE HOSTS"),
    )
    for held in response["held"]:
        jobs = f"{counted(held['jobs'], 'job')} with {counted(held['slots'], 'slot')}"
        say(f"No host is added for {jobs}, held by {_HOLDS.get(held['cause'], held['cause'])}.")
    for plan in response["pools"]:
        if plan["add"]:
            say(f"Pool {plan['name']} is to add {counted(plan['add'], 'host')}.")
    if hosts := sorted(response.get("replace", ())):
        say(f"Jobs wait for the replacement of {', '.join(hosts)}.")
    return 0


@pool.command(name=["ls", "list"], sort_key=0)
def list_pools(*, ctx: Ctx) -> int:
    """List the pools."""
    listed = ctx.run(AsyncClient.pools)
    if ctx.json:
        print_json(listed)
    else:
        _print_pools(listed["pools"])
    return 0


@pool.command(name="show", sort_key=1)
def show(name: str, /, *, ctx: Ctx) -> int:
    """Show a pool with its hosts.

    Args:
        name: name of the pool.
    """
    return _show(ctx.run(lambda client: client.pool(name)), ctx)


@pool.command(name="set", sort_key=2)
def set_pool(
    name: str,
    /,
    *,
    min_hosts: Annotated[int | None, Parameter(name="--min")] = None,
    max_hosts: Annotated[int | None, Parameter(name="--max")] = None,
    slots: int | None = None,
    gpus: int | None = None,
    gpu_model: str | None = None,
    labels: str | None = None,
    priority: int | None = None,
    grow_after: str | None = None,
    idle_after: str | None = None,
    join_timeout: str | None = None,
    ctx: Ctx,
) -> int:
    """Create a pool, or change some of its settings. A pool that backs off tries again at once.

    Args:
        name: name of the pool, as the provider's own configuration knows it.
        min_hosts: minimum number of hosts; initially 0.
        max_hosts: maximum number of hosts; required for a new pool.
        slots: slots per host; required for a new pool.
        gpus: GPUs per host; initially 0.
        gpu_model: the GPUs' model, as 'distroml gpus' would list it.
        labels: NAME=VALUE,... of each host, besides pool=NAME.
        priority: among pools that suit a job, the higher one grows first; initially 0.
        grow_after: how long slots must be missing before the pool grows; initially 10s.
        idle_after: how long a host must be idle before it is terminated; initially 5m.
        join_timeout: how long to wait for a new or lost host; initially 15m.
    """
    waits = {"grow-after": grow_after, "idle-after": idle_after, "join-timeout": join_timeout}
    settings = {
        "min_hosts": min_hosts,
        "max_hosts": max_hosts,
        "slots": slots,
        "gpus": gpus,
        "gpu_model": gpu_model,
        "labels": None if labels is None else _labels(labels),
        "priority": priority,
        **{
            f"{option.replace('-', '_')}_s": parse_duration(text, f"--{option}")
            for option, text in waits.items()
            if text is not None
        },
    }
    changes: dict[str, Any] = {
        field: value for field, value in settings.items() if value is not None
    }
    return _show(ctx.run(lambda client: client.set_pool(name, **changes)), ctx)


@pool.command(name=["rm", "remove"], sort_key=3)
def remove(name: str, /, *, force: bool = False, ctx: Ctx) -> int:
    """Remove a pool. Its hosts are terminated as they become idle.

    Args:
        name: name of the pool.
        force: remove it at once and terminate nothing; you then terminate its hosts yourself.
    """
    listed = ctx.run(lambda client: client.remove_pool(name, force=force))
    remaining = next((view for view in listed["pools"] if view["name"] == name), None)
    if remaining is None:
        ctx.show(listed, f"Removed pool {name}.")
        return 0
    hosts = (
        counted(len(remaining["hosts"]), "host")
        if remaining["hosts"]
        else "any hosts from after the backup"
    )
    waits = f"Pool {name} is removed once it has terminated {hosts}."
    ctx.show(listed, f"{waits} 'distroml pool show {name}' says what it waits for.")
    return 0


def _labels(text: str) -> dict[str, str]:
    try:
        return parse_labels(text)
    except ConfigError as error:
        raise InvalidRequest(f"--{error.detail}") from None


def _show(view: types.PoolView, ctx: Ctx) -> int:
    if ctx.json:
        print_json(view)
        return 0
    _print_pools([view])
    settings = view["settings"]
    say(
        f"\nIt grows after {settings['grow_after_s']:g} s, gives up a host after {settings['idle_after_s']:g} s of idleness, "
        f"and waits {settings['join_timeout_s']:g} s for one to join.\n"
    )
    print_table(
        ("HOST", "STATUS", "SINCE", "PROVIDER'S ID", "REASON"),
        (
            (
                host["name"],
                host["status"],
                local_time(host["changed_at"]),
                host["provider_id"],
                host["reason"],
            )
            for host in view["hosts"]
        ),
        empty="It has no host.",
    )
    # Nodes of earlier releases report no problems, only strays (hosts unknown to the pool).
    problems = view.get("problems", [])
    for problem in problems:
        where = f"{problem['host']}: " if problem["host"] else ""
        say(
            printable(
                f"{problem['severity']}: {where}{problem['problem']}. {problem['advice']}".rstrip()
            )
        )
    if view["strays"] and not problems:
        strays = printable(", ".join(view["strays"]))
        say(f"The provider also lists {strays}. The pool does not know them and leaves them alone.")
    return 0


def _print_pools(pools: list[types.PoolView]) -> None:
    print_table(
        ("POOL", "HOSTS", "MIN", "MAX", "EACH", "LABELS", "PRIORITY", "NOTE"),
        map(_row, pools),
        empty="There is no pool; 'distroml pool set' creates one.",
        right=("MIN", "MAX", "PRIORITY"),
    )


def _row(view: types.PoolView) -> tuple[object, ...]:
    settings = view["settings"]
    statuses = Counter(host["status"].lower() for host in view["hosts"])
    per_host = counted(settings["slots"], "slot")
    if settings["gpus"]:
        per_host += f", {counted(settings['gpus'], 'GPU')} {settings['gpu_model']}".rstrip()
    failure = f"backing off: {view['failure']}" if view["backing_off"] else view["failure"]
    kinds = {
        problem["kind"] for problem in view.get("problems", []) if problem["severity"] != "note"
    }
    notes = ["being removed" * view["removing"], view["trouble"], failure]
    notes += (note for kind, note in _NOTES.items() if kind in kinds)
    return (
        view["name"],
        ", ".join(f"{count} {status}" for status, count in statuses.items()) or "0",
        settings["min_hosts"],
        settings["max_hosts"],
        per_host,
        ",".join(
            f"{name}={value}" if value else name for name, value in settings["labels"].items()
        ),
        settings["priority"],
        "; ".join(filter(None, notes)),
    )
