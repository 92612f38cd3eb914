"""Routes for webhooks, their deliveries, their signing secret and the allowed destinations."""

from __future__ import annotations

import heapq
from typing import Annotated

from aiohttp import web
from msgspec import Meta, Struct

from distroml.errors import Conflict, InvalidSpec, NotFound
from distroml.http.handling.table import (
    Access,
    Call,
    ResponseSpec,
    Route,
    json_response,
    project_of,
)
from distroml.http.handling.writes import body_as, propose_or_raise, replay_headers, write_fields
from distroml.http.server import limits
from distroml.http.server.limits import Query, Read
from distroml.http.views import webhooks as views
from distroml.model.accounts import Role
from distroml.model.commands import webhooks as c
from distroml.model.webhooks import (
    USUAL_OCCASIONS,
    Occasion,
    Outbox,
    Webhook,
    ping_id_at,
    webhook_id_at,
)
from distroml.runtime.integrations.webhooks.destinations import checked_url, parse_rule
from distroml.runtime.integrations.webhooks.message import new_secret
from distroml.spec import Name
from distroml.spec.names import WebhookUrl

_Destinations = Annotated[tuple[Annotated[str, Meta(max_length=260)], ...], Meta(max_length=50)]


class NewWebhook(Struct, frozen=True, forbid_unknown_fields=True):
    """A webhook to add. It applies to one job or, without ``job_id``, to all jobs of a project."""

    url: WebhookUrl
    project: Name | None = None
    job_id: Name | None = None
    events: Annotated[tuple[Occasion, ...], Meta(min_length=1, max_length=len(Occasion))] = (
        USUAL_OCCASIONS
    )


class SecretRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """A request to read or rotate a project's webhook signing secret."""

    project: Name | None = None
    rotate: bool = False


class DestinationChanges(Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to the allowed destinations: names such as ``*.example.com``, addresses or networks.

    Each entry may end in ``:PORT``.
    """

    add: _Destinations = ()
    remove: _Destinations = ()


class WebhookQuery(Read, frozen=True, kw_only=True):
    """Parameters of the list of webhooks."""

    project: Name | None = None


class DeliveryQuery(WebhookQuery, frozen=True, kw_only=True):
    """Parameters of the list of notifications."""

    job_id: Name | None = None
    webhook_id: Name | None = None
    limit: Annotated[int, Meta(ge=1, le=1000, description="maximum number of notifications")] = 100


async def list_webhooks(call: Call, query: WebhookQuery) -> web.StreamResponse:
    """List the webhooks of the caller's projects."""
    webhooks = [
        views.webhook_view(project, webhook_id, webhook)
        for project, outbox in _outboxes(call, query.project)
        for webhook_id, webhook in outbox.webhooks.items()
    ]
    return json_response(views.WebhookList(webhooks))


async def list_deliveries(call: Call, query: DeliveryQuery) -> web.StreamResponse:
    """List pending and recently finished webhook deliveries, newest first."""
    deliveries = (
        (project, delivery)
        for project, outbox in _outboxes(call, query.project)
        for delivery in (*outbox.ended, *outbox.pending.values())
        if query.webhook_id in (None, delivery.webhook_id)
        and query.job_id in (None, delivery.job.job_id if delivery.job else None)
    )
    newest = heapq.nlargest(query.limit, deliveries, key=lambda pair: pair[1].created_at)
    return json_response(views.DeliveryList([views.delivery_view(*pair) for pair in newest]))


async def add(call: Call, query: Query) -> web.StreamResponse:
    """Add a webhook for one job or for a whole project.

    The URL must be an allowed destination. A webhook for a whole project requires the admin role.
    """
    body = await body_as(call, NewWebhook)
    await call.services.read_barrier(call.settings.write_timeout_s)
    webhook = Webhook(url=body.url, events=body.events, job_id=body.job_id)
    project = project_of(call, _role_for(webhook), _named_project(call, body))
    checked_url(body.url, call.services.state().notifications.allowed, "url")
    outcome = await propose_or_raise(
        call, c.AddWebhook(**write_fields(call, body), project=project, webhook=webhook)
    )
    view = views.webhook_view(project, webhook_id_at(outcome.index), webhook)
    return json_response(view, status=201, **replay_headers(outcome))


async def check_receiver(call: Call, url: str) -> None:
    """Reject the ``webhook`` URL of a job specification if it is not an allowed destination."""
    await call.services.read_barrier(call.settings.write_timeout_s)
    checked_url(url, call.services.state().notifications.allowed, "webhook")


async def remove(call: Call, query: Query) -> web.StreamResponse:
    """Remove a webhook and its pending notifications."""
    outcome = await propose_or_raise(call, await _about_webhook(call, c.RemoveWebhook))
    return web.Response(status=204, headers=replay_headers(outcome))


async def ping(call: Call, query: Query) -> web.StreamResponse:
    """Queue a test notification for a webhook. Delivery is attempted only once."""
    command = await _about_webhook(call, c.PingWebhook)
    if not call.services.state().may_act_outside:
        raise Conflict(
            "This cluster was restored, and sends no notifications until an admin runs 'distroml restore confirm'."
        )
    outcome = await propose_or_raise(call, command)
    return json_response(
        views.QueuedPing(ping_id_at(outcome.index)), status=202, **replay_headers(outcome)
    )


async def secret(call: Call, query: Query) -> web.StreamResponse:
    """Return the secret that signs a project's webhook notifications, creating it on first use.

    ``rotate`` replaces the secret and requires the admin role. Every request is recorded in the audit trail.
    """
    body = await body_as(call, SecretRequest)
    project = project_of(call, Role.ADMIN if body.rotate else Role.SUBMIT, body.project)
    await propose_or_raise(
        call,
        c.SetWebhookSecret(
            **write_fields(call, body), project=project, secret=new_secret(), rotate=body.rotate
        ),
    )
    current = call.services.state().notifications.of(project).secret
    return json_response(views.WebhookSecret(project=project, secret=current))


async def get_allowed(call: Call, query: Read) -> web.StreamResponse:
    """List the destinations that webhooks and experiment trackers are allowed to send to."""
    return json_response(views.AllowedDestinations(call.services.state().notifications.allowed))


async def allow(call: Call, query: Query) -> web.StreamResponse:
    """Add and remove allowed destinations, and return the resulting list."""
    body = await body_as(call, DestinationChanges)
    command = c.AllowWebhooks(
        **write_fields(call, body),
        add=tuple(str(parse_rule(rule, "add")) for rule in body.add),
        remove=tuple(str(parse_rule(rule, "remove")) for rule in body.remove),
    )
    await propose_or_raise(call, command)
    return await get_allowed(call, Read())


def _role_for(webhook: Webhook) -> Role:
    return Role.ADMIN if webhook.job_id is None else Role.SUBMIT


def _named_project(call: Call, body: NewWebhook) -> str | None:
    if body.job_id is None:
        return body.project
    job = call.services.state().jobs.get(body.job_id)
    if job is None:
        raise NotFound(f"There is no job '{body.job_id}'.", field="job_id")
    if body.project not in (None, job.project):
        raise InvalidSpec(
            f"Job '{job.job_id}' belongs to project '{job.project}'; leave the project out.",
            field="project",
        )
    return job.project


def _outboxes(call: Call, named: str | None) -> list[tuple[str, Outbox]]:
    notifications = call.services.state().notifications
    names = [project_of(call, Role.READ, named)] if named else sorted(notifications.outboxes)
    return [(name, notifications.of(name)) for name in names if call.caller.may(Role.READ, name)]


async def _about_webhook(
    call: Call, kind: type[c.RemoveWebhook | c.PingWebhook]
) -> c.RemoveWebhook | c.PingWebhook:
    """Build a remove or ping command for the webhook named in the path.

    If the caller can see no such webhook, the command has no project. The state machine then rejects it or, for a
    retry, replays the original outcome.
    """
    await limits.require_empty_body(call.request, call.settings)
    await call.services.read_barrier(call.settings.write_timeout_s)
    webhook_id, project = call.request.match_info["webhook_id"][:63], ""
    for name, outbox in _outboxes(call, None):
        if webhook := outbox.webhooks.get(webhook_id):
            project = project_of(call, _role_for(webhook), name)
    return kind(**write_fields(call), project=project, webhook_id=webhook_id)


ROUTES = (
    Route(
        method="GET",
        path="/api/webhooks",
        name="listWebhooks",
        summary="List webhooks",
        tag="webhooks",
        access=Access.READ,
        handler=list_webhooks,
        query=WebhookQuery,
        errors=(NotFound,),
        responses=(ResponseSpec(200, "The webhooks", views.WebhookList),),
    ),
    Route(
        method="POST",
        path="/api/webhooks",
        name="addWebhook",
        summary="Add a webhook for a job, or as an admin for a project",
        tag="webhooks",
        access=Access.SUBMIT,
        handler=add,
        body=NewWebhook,
        write=True,
        errors=(NotFound,),
        responses=(ResponseSpec(201, "The webhook", views.WebhookView),),
    ),
    Route(
        method="GET",
        path="/api/webhooks/deliveries",
        name="listDeliveries",
        summary="List notifications and their outcomes",
        tag="webhooks",
        access=Access.READ,
        handler=list_deliveries,
        query=DeliveryQuery,
        errors=(NotFound,),
        responses=(ResponseSpec(200, "The newest notifications", views.DeliveryList),),
    ),
    Route(
        method="POST",
        path="/api/webhooks/secret",
        name="getWebhookSecret",
        summary="Get the secret that signs a project's notifications, or as an admin replace it",
        tag="webhooks",
        access=Access.SUBMIT,
        handler=secret,
        body=SecretRequest,
        body_required=False,
        write=True,
        errors=(NotFound,),
        responses=(ResponseSpec(200, "The secret", views.WebhookSecret),),
    ),
    Route(
        method="GET",
        path="/api/webhooks/allowed",
        name="getAllowedDestinations",
        summary="List the allowed webhook destinations",
        tag="webhooks",
        access=Access.CLUSTER_ADMIN,
        handler=get_allowed,
        query=Read,
        responses=(ResponseSpec(200, "The destinations", views.AllowedDestinations),),
    ),
    Route(
        method="PATCH",
        path="/api/webhooks/allowed",
        name="allowDestinations",
        summary="Change the allowed webhook destinations",
        tag="webhooks",
        access=Access.CLUSTER_ADMIN,
        handler=allow,
        body=DestinationChanges,
        write=True,
        responses=(ResponseSpec(200, "The destinations", views.AllowedDestinations),),
    ),
    Route(
        method="DELETE",
        path="/api/webhooks/{webhook_id}",
        name="removeWebhook",
        summary="Remove a webhook and its pending notifications",
        tag="webhooks",
        access=Access.SUBMIT,
        handler=remove,
        write=True,
        responses=(ResponseSpec(204, "The webhook is removed"),),
    ),
    Route(
        method="POST",
        path="/api/webhooks/{webhook_id}/test",
        name="testWebhook",
        summary="Send a test notification",
        tag="webhooks",
        access=Access.SUBMIT,
        handler=ping,
        write=True,
        responses=(ResponseSpec(202, "The notification is queued", views.QueuedPing),),
        errors=(Conflict,),
    ),
)
