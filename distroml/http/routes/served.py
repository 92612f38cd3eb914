"""All routes that a node serves."""

from __future__ import annotations

from distroml.http.routes import (
    checkpoints,
    cluster,
    code,
    dashboard,
    files,
    job_records,
    jobs,
    ops,
    sign_in,
    upgrade,
    webhooks,
)
from distroml.http.table import Route

ROUTES: tuple[Route, ...] = (
    *jobs.ROUTES,
    *job_records.ROUTES,
    *checkpoints.ROUTES,
    *code.ROUTES,
    *files.ROUTES,
    *webhooks.ROUTES,
    *cluster.ROUTES,
    *upgrade.ROUTES,
    *sign_in.ROUTES,
    *dashboard.ROUTES,
    *ops.ROUTES,
)
