"""``distroml webhook``: notify other programs when jobs end or recover."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Annotated, Literal

from cyclopts import Parameter

from distroml.cli.context import Ctx, local_time, print_json, print_table, with_subcommands
from distroml.cli.lookup import find_job
from distroml.cli.selectors import Project, chosen_project
from distroml.client import AsyncClient, Json
from distroml.errors import Unavailable
from distroml.model.webhooks import LEASE_S, DeliveryStatus

if TYPE_CHECKING:
    from distroml.client import types

POLL_S = 0.25

webhook = with_subcommands("webhook")

Job = Annotated[str | None, Parameter(help="only this job: its id, a prefix of it, or its name")]
WebhookId = Annotated[str, Parameter(name="ID", help="webhook id, from 'distroml webhook ls'")]
Event = Literal["completed", "failed", "cancelled", "recovered", "anomaly"]


@webhook.command(sort_key=0)
def add(
    receiver: str,
    /,
    *,
    project: Project = None,
    job: Job = None,
    on: tuple[Event, ...] = (),
    ctx: Ctx,
) -> None:
    """Add a webhook for all jobs of a project, or for one job.

    Args:
        receiver: the URL to post to; for Teams or Mattermost, end it with '#chat=teams' or '#chat=mattermost'.
        on: an event to send; may be repeated; default: all but anomaly.
    """

    async def work(client: AsyncClient) -> types.WebhookView:
        events = [f"job.{event}" for event in dict.fromkeys(on)]
        return await client.add_webhook(
            receiver, events=events, **await _scope(client, project, job)
        )

    new_webhook = ctx.run(work)
    name = new_webhook["webhook_id"]
    ctx.show(new_webhook, f"{name} is added; try it with 'distroml webhook test {name}'.")


@webhook.command(alias="list", sort_key=1)
def ls(*, project: Project = None, ctx: Ctx) -> None:
    """List webhooks."""
    page = ctx.run(lambda client: client.webhooks(project=chosen_project(project)))
    if ctx.json:
        print_json(page)
        return
    print_table(
        ("ID", "PROJECT", "JOB", "URL", "EVENTS"),
        (
            (
                row["webhook_id"],
                row["project"],
                row["job_id"] or "all",
                row["url"],
                " ".join(row["events"]),
            )
            for row in page["webhooks"]
        ),
        empty="There are no webhooks.",
    )


@webhook.command(sort_key=2)
def rm(webhook_id: WebhookId, /, *, ctx: Ctx) -> None:
    """Delete a webhook and its pending notifications."""
    ctx.show(ctx.run(lambda client: client.remove_webhook(webhook_id)), f"{webhook_id} is removed.")


@webhook.command(name="test", sort_key=3)
def ping(webhook_id: WebhookId, /, *, ctx: Ctx) -> int:
    """Send a test notification; exits with 1 unless the receiver accepts it."""

    async def work(client: AsyncClient) -> types.DeliveryView:
        name = (await client.test_webhook(webhook_id))["delivery_id"]
        for _ in range(int(LEASE_S / POLL_S)):
            await asyncio.sleep(POLL_S)
            rows = (await client.deliveries(webhook_id=webhook_id))["deliveries"]
            for row in rows:
                if row["delivery_id"] == name and row["status"] != DeliveryStatus.PENDING:
                    return row
        raise Unavailable(f"{name} is not sent yet; see 'distroml webhook deliveries'.")

    row = ctx.run(work)
    ctx.show(row, f"{row['status']}: {row['result']}")
    return 0 if row["status"] == DeliveryStatus.DELIVERED else 1


@webhook.command(sort_key=4)
def deliveries(*, project: Project = None, job: Job = None, ctx: Ctx) -> None:
    """List the newest notifications and their delivery status."""

    async def work(client: AsyncClient) -> types.DeliveryList:
        return await client.deliveries(**await _scope(client, project, job))

    page = ctx.run(work)
    if ctx.json:
        print_json(page)
        return
    print_table(
        ("TIME", "EVENT", "JOB", "URL", "STATUS", "ATTEMPTS", "NEXT", "RESULT"),
        (
            (
                local_time(row["created_at"]),
                *(row[name] for name in ("event", "job_id", "url", "status", "attempts")),
                local_time(row["next_attempt_at"]),
                row["result"],
            )
            for row in page["deliveries"]
        ),
        empty="There were no notifications.",
        right=("ATTEMPTS",),
    )


@webhook.command(sort_key=5)
def secret(*, project: Project = None, rotate: bool = False, ctx: Ctx) -> None:
    """Print the secret that signs a project's notifications.

    Args:
        rotate: generate a new secret; notifications are signed with both for a day.
    """
    response = ctx.run(
        lambda client: client.webhook_secret(project=chosen_project(project), rotate=rotate)
    )
    ctx.show(response, response["secret"])


@webhook.command(sort_key=6)
def allow(*destinations: str, undo: bool = False, ctx: Ctx) -> None:
    """Add hosts to the allowlist for notifications; without arguments, show the list.

    Args:
        destinations: such as hooks.example.com, '*.example.com', 10.0.0.0/24 or 10.0.0.7:9000.
        undo: remove them from the list.
    """
    if destinations:
        page = ctx.run(lambda client: client.allow_destinations(*destinations, undo=undo))
    else:
        page = ctx.run(AsyncClient.allowed_destinations)
    ctx.show(page, f"Notifications may go to: {', '.join(page['allowed']) or 'nowhere'}")


async def _scope(client: AsyncClient, project: str | None, job: str | None) -> Json:
    """Resolve ``--project`` and ``--job`` to keyword arguments for the client.

    A job determines its own project, so the default project is not sent with one.
    """
    if job is None:
        return {"project": chosen_project(project)}
    job_view = await find_job(client, job, project=project)
    return {"project": project, "job_id": job_view["job_id"]}
