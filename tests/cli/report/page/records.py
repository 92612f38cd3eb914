"""Records of a served node's jobs, made with the page's own list of requests."""

from __future__ import annotations

import time
from typing import Any

from distroml.cli.report.page.requests import bulk_requests, story_requests
from distroml.cli.report.record.format import Answer, Record
from distroml.http.views.jobs import timestamp
from tests.http.node import Api

HOSTILE = "</script><!--<script><img src=x onerror=alert(1)>\x1b]0;title\x07\u2028{policy}"


async def record_of(api: Api, job_id: str, **more: Any) -> Record:
    bodies: dict[str, Any] = {}
    for round_ in range(3):
        for request in bulk_requests(job_id, bodies) if round_ else story_requests(job_id):
            reply = await api.get(request)
            assert reply.status == 200, (request, reply.body)
            bodies[request] = reply.json
    assert set(bulk_requests(job_id, bodies)) <= set(bodies)
    responses = {request: Answer(200, body) for request, body in bodies.items()}
    return Record(job_id=job_id, recorded_at=timestamp(time.time()), responses=responses, **more)
