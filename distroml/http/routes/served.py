"""All routes that a node serves."""

from __future__ import annotations

from distroml.http.routes import (
    audit,
    checkpoints,
    cluster,
    code,
    dashboard,
    experiments,
    external_workers,
    files,
    housekeeping,
    job_records,
    jobs,
    legacy,
    ops,
    pausing,
    projects,
    session,
    sign_in,
    summaries,
    tokens,
    upgrade,
    webhooks,
    worker_groups,
)
from distroml.http.table import Route

ROUTES: tuple[Route, ...] = (
    *jobs.ROUTES,
    *pausing.ROUTES,
    *job_records.ROUTES,
    *summaries.ROUTES,
    *housekeeping.ROUTES,
    *experiments.ROUTES,
    *checkpoints.ROUTES,
    *code.ROUTES,
    *files.ROUTES,
    *webhooks.ROUTES,
    *projects.ROUTES,
    *worker_groups.ROUTES,
    *external_workers.ROUTES,
    *cluster.ROUTES,
    *upgrade.ROUTES,
    *sign_in.ROUTES,
    *session.ROUTES,
    *tokens.ROUTES,
    *audit.ROUTES,
    *legacy.ROUTES,
    *dashboard.ROUTES,
    *ops.ROUTES,
)
