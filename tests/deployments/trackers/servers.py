"""A real MLflow server and a real TensorBoard, on loopback."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path
from urllib.parse import urlencode

from distroml.local_cluster import free_ports
from tests.deployments.tools import program

PATIENCE_S = 400
_ENVIRON = {
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "DO_NOT_TRACK": "true",
    "MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false",
    "OMP_NUM_THREADS": "1",
}


class Server:
    def __init__(self, directory, *command):
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        self._command = [*command, "--host=127.0.0.1", f"--port={port}"]
        self._log = directory / f"{port}.log"

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.kill()

    def start(self):
        home = str(self._log.parent)
        environ = {**_ENVIRON, "PATH": os.environ["PATH"], "HOME": home, "TMPDIR": home}
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command, cwd=home, env=environ, stdout=log, stderr=log, process_group=0
            )

    def kill(self):
        if self._process.returncode is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def ask(self, path, body=None, **query):
        data, headers = body and json.dumps(body).encode(), {"Content-Type": "application/json"}
        request = urllib.request.Request(f"{self.url}{path}?{urlencode(query)}", data, headers)
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(request, timeout=60) as answer:
            return json.load(answer)

    async def until(self, holds):
        for _ in range(PATIENCE_S * 5):
            with contextlib.suppress(OSError):
                if await asyncio.to_thread(holds):
                    return
            if self._process.poll() is not None:
                break
            await asyncio.sleep(0.2)
        raise TimeoutError(f"waited for {self._command}:\n{self._log.read_text()[-3000:]}")


class MlflowServer(Server):
    def __init__(self, directory):
        store = f"--backend-store-uri=sqlite:///{directory}/mlflow.db"
        super().__init__(directory, program("mlflow"), "server", store, "--workers=1")

    def api(self, path, body=None, **query):
        return self.ask(f"/api/2.0/mlflow/{path}", body, **query)

    async def ready(self):
        await self.until(lambda: self.api("experiments/get", experiment_id=0))

    def only_run(self, experiment):
        found = self.api("experiments/get-by-name", experiment_name=experiment)["experiment"]
        (run,) = self.api("runs/search", {"experiment_ids": [found["experiment_id"]]})["runs"]
        data = {kind: {x["key"]: x["value"] for x in items} for kind, items in run["data"].items()}
        return run["info"] | data

    def points(self, run, name):
        query = {"run_id": run["run_id"], "metric_key": name, "max_results": 25_000}
        found = self.api("metrics/get-history", **query)["metrics"]
        return sorted((one["step"], one["value"]) for one in found)


class TensorboardServer(Server):
    def __init__(self, directory, logdir):
        flags = f"--logdir={logdir}", "--reload_interval=1", "--samples_per_plugin=scalars=100000"
        super().__init__(directory, program("tensorboard", Path(sys.executable).parent), *flags)

    async def points_at_end(self, run, name):
        outcome = {"run": run, "tag": "distroml/outcome"}
        await self.until(lambda: self.ask("/data/plugin/text/text", **outcome))
        found = self.ask("/data/plugin/scalars/scalars", run=run, tag=name)
        return [(step, value) for _, step, value in found]

    def session(self, run):
        statuses = ["STATUS_UNKNOWN", "STATUS_SUCCESS", "STATUS_FAILURE"]
        body = {"sliceSize": 10, "allowedStatuses": statuses}
        groups = self.ask("/data/plugin/hparams/session_groups", body)["sessionGroups"]
        (group,) = (one for one in groups if one["name"] == run)
        return group["hparams"], group["sessions"][0]["status"]
