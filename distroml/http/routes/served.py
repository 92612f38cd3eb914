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
    *dashboard.ROUTES,
    *ops.ROUTES,
)
