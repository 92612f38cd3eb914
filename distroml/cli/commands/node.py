"""``distroml node``: show one node, or remove one that is gone."""

from __future__ import annotations

from distroml.cli.commands.cluster import print_nodes
from distroml.cli.commands.storage import warn_of_only_copies
from distroml.cli.context import Ctx, local_time, print_json, print_table, with_subcommands
from distroml.cli.terminal import say
from distroml.common.text.sizes import size

node = with_subcommands("node")


@node.command(name="show", sort_key=0)
def show(name: str, /, *, ctx: Ctx) -> int:
    """Show a node with its disks and certificates, and the failures of jobs that began there.

    Args:
        name: name of the node; it may be down.
    """
    detail = ctx.run(lambda client: client.node(name))
    if ctx.json:
        print_json(detail)
        return 0
    print_nodes({"nodes": [detail["node"]]})
    say()
    for disk in detail["disks"]:
        room = f"{size(disk.get('free_bytes'))} of {size(disk.get('size_bytes'))} free"
        say(f"{disk['use']} disk: {disk.get('trouble') or room}")
    for certificate in detail["certificates"] or ():
        say(f"{certificate['title']}: valid to {local_time(certificate['expires_at'])}")
    for finding in detail["findings"] or ():
        say(f"{finding['severity']}: {finding['problem']}. {finding.get('advice', '')}".rstrip())
    for mark in detail["node"].get("marks", ()):
        gpu = f" on {mark['gpu']}" if mark["gpu"] else ""
        until = local_time(mark["expires_at"])
        say(f"mark: {mark['kind']}{gpu} in job {mark['job_id']}, until {until}")
    say()
    incidents = detail["incidents"]
    print_table(
        ("TIME", "JOB", "NAME", "REASON"),
        (
            (
                local_time(incident["observed_at"]),
                incident["job_id"],
                incident["job_name"],
                incident["reason"],
            )
            for incident in incidents
        ),
        empty="No failure of a job began there.",
    )
    if detail["incident_count"] > len(incidents):
        say(f"These are the newest {len(incidents)} of {detail['incident_count']:,}.")
    return 0


@node.command(name=["remove", "rm"], sort_key=1)
def remove(name: str, /, *, ctx: Ctx) -> int:
    """Remove a learner that has left or is lost. For a voter, use 'distroml voter remove'.

    Args:
        name: name of the node. If it is started again, it joins as a new one.
    """
    ctx.run(lambda client: warn_of_only_copies(client, name))
    listed = ctx.run(lambda client: client.remove_node(name))
    is_listed = any(row["name"] == name for row in listed["nodes"])
    given_up = f"The pool terminates {name}. It stays listed until its jobs run elsewhere."
    ctx.show(listed, given_up if is_listed else f"Removed node {name}.")
    return 0
