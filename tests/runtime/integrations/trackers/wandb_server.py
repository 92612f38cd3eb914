"""Stands in for the API of Weights & Biases. ``tests/deploy/trackers`` has the real library use it, too."""

import base64
import json
from collections import defaultdict
from dataclasses import dataclass, field

from aiohttp import web
from aiohttp.test_utils import TestServer

KEY = "0123456789" * 4
ENTITY = "team"


@dataclass
class StoredRun:
    fields: dict = field(default_factory=dict)
    lines: dict = field(default_factory=dict)
    summary: dict = field(default_factory=dict)
    exit_code: int | None = None
    changed_lines: int = 0

    def points(self, name):
        rows = [json.loads(self.lines[number]) for number in range(len(self.lines))]
        assert [row["_step"] for row in rows] == list(range(len(rows)))
        assert not self.changed_lines
        return sorted((row["distroml/step"], row[name]) for row in rows if name in row)


class WandbServer(TestServer):
    def __init__(self):
        app = web.Application(client_max_size=2**24)
        app.router.add_post("/graphql", self._graphql)
        app.router.add_post(f"/files/{ENTITY}/{{project}}/{{run}}/file_stream", self._stream)
        super().__init__(app)
        self.runs = defaultdict(StoredRun)
        self.requests = 0
        self.answer = None
        """Makes the answer in place of the usual one, after the request has had its effect."""

    @property
    def address(self):
        return f"http://127.0.0.1:{self.port}"

    async def _body(self, request):
        self.requests += 1
        given = base64.b64decode(request.headers["Authorization"].split()[1]).decode()
        if given != f"api:{KEY}":
            raise web.HTTPUnauthorized(text=json.dumps({"error": f"{given} is not known"}))
        return await request.json()

    async def _graphql(self, request):
        body = await self._body(request)
        data = {"viewer": {"entity": ENTITY}, "createRunFiles": {"files": []}}
        if body.get("operationName") == "UpsertBucket":
            given = {name: one for name, one in body["variables"].items() if one is not None}
            self.runs[given["name"]].fields |= given
            project = {"name": given["project"], "entity": {"name": ENTITY}}
            data = {"upsertBucket": {"bucket": {"name": given["name"], "project": project}}}
        elif body.get("operationName") == "RunResumeStatus":
            run = self.runs.get(body["variables"]["name"])
            data = {"model": {"bucket": run and run.fields}}
        return self.answer() if self.answer else web.json_response({"data": data})

    async def _stream(self, request):
        body = await self._body(request)
        run, files = self.runs[request.match_info["run"]], body.get("files", {})
        if history := files.get("wandb-history.jsonl"):
            for number, line in enumerate(history["content"], history["offset"]):
                run.changed_lines += run.lines.setdefault(number, line) != line
        if summary := files.get("wandb-summary.json"):
            run.summary = json.loads(summary["content"][-1])
        if body.get("complete"):
            run.exit_code = body["exitcode"]
        return self.answer() if self.answer else web.json_response({})
