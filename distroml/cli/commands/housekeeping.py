"""``distroml label`` and ``purge``: annotate jobs, and delete finished jobs in bulk."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from distroml.cli.commands.jobs import show_labels
from distroml.cli.context import Ctx, JobReference, print_json
from distroml.cli.durations import parse_duration
from distroml.cli.lookup import Use, find_job
from distroml.cli.selectors import EVERY_JOB, JobFilter, Repeated, Switch
from distroml.cli.terminal import say
from distroml.client import AsyncClient
from distroml.errors import InvalidRequest
from distroml.spec.labels import plain_tags

if TYPE_CHECKING:
    from distroml.client import types


def label(
    job_id: JobReference,
    /,
    *,
    tag: Repeated = None,
    untag: Repeated = None,
    notes: str | None = None,
    group: str | None = None,
    ctx: Ctx,
) -> int:
    """Change tags, notes or group of a job, even after it has ended.

    Args:
        tag: NAME or NAME=VALUE to set; may be repeated. Other tags are kept.
        untag: name of a tag to remove; may be repeated.
        notes: replaces the notes; '' removes them.
        group: replaces the group; '' removes it.
    """
    removed = plain_tags(untag or ())
    if any(removed.values()):
        raise InvalidRequest("--untag takes the name of a tag, without =VALUE.")
    tags = dict.fromkeys(removed) | plain_tags(tag or ())
    if not tags and notes is None and group is None:
        raise InvalidRequest(
            "Specify what to change: --tag, --untag, --notes or --group. 'distroml job' shows them."
        )

    async def work(client: AsyncClient) -> types.JobView:
        target = await find_job(client, job_id, Use.STEER)
        return await client.label(target["job_id"], tags=tags, notes=notes, group=group)

    job = ctx.run(work)
    if ctx.json:
        print_json(job)
    else:
        say(f"Job {job['job_id']} ({job['name']}) is changed.")
        show_labels(job)
    return 0


def purge(
    *,
    choice: JobFilter = EVERY_JOB,
    older_than: str | None = None,
    everything: Annotated[Switch, Parameter(name="--all")] = False,
    dry_run: Switch = False,
    ctx: Ctx,
) -> int:
    """Delete the finished jobs that match all given filters. Active jobs are kept; so are files, see 'checkpoint free'.

    Args:
        older_than: only jobs that ended at least this long ago, such as 12h or 30d.
        everything: all finished jobs; required if no filter is given.
        dry_run: only show what would be deleted.
    """
    # DISTROML_PROJECT narrows a purge, but does not count as the required filter.
    if choice == EVERY_JOB and older_than is None and not everything:
        raise InvalidRequest(
            "Specify which finished jobs to delete: --status, --older-than, --name, --project, --group, --tag, or --all."
        )
    age_s = None if older_than is None else parse_duration(older_than, "--older-than")
    filters = choice.keywords()
    response = ctx.run(
        lambda client: client.purge(**filters, older_than_s=age_s, all=everything, dry_run=dry_run)
    )
    if ctx.json:
        print_json(response)
        return 0
    for job_id in response["removed"]:
        say(job_id)
    count = response["count"]
    say(f"{'Would remove' if dry_run else 'Removed'} {count} job{'' if count == 1 else 's'}.")
    return 0
