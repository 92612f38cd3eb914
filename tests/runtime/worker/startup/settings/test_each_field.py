"""Each field of ``fields.CHANGES`` is changed on a real node: in a new job, and in one that continues the unchanged job."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from distroml.client import Json
from distroml.errors import InvalidSpec
from tests.runtime.datasets.tasks.chat_models import PLAIN
from tests.runtime.training.frameworks.huggingface import conftest, models
from tests.runtime.worker.startup.settings.fields import ARGS, CHANGES, Fields
from tests.runtime.worker.startup.settings.runs import with_fields
from tests.warm.client import ROOT

pytestmark = [pytest.mark.frameworks, pytest.mark.slow, pytest.mark.timeout(900)]
node = pytest.fixture(scope="module")(conftest.node.__wrapped__)

PAIRS = list(zip(models.texts(11), models.texts(11, seed=1), strict=True))
DATASETS = {
    "chats": models.chats(11),
    "texts": [
        {"text": text, "other": other, "label": ("no", "yes")[at % 2], "number": at % 2}
        for at, (text, other) in enumerate(PAIRS)
    ],
    "prompts": [{"prompt": f"{text}?", "completion": other} for text, other in PAIRS],
    "alpaca": [{"instruction": text, "input": "", "output": other} for text, other in PAIRS],
}
FILES = {
    "llama": models.llama,
    "twin": lambda path: models.llama(path, seed=1),
    "biased": lambda path: models.llama(path, attention_bias=True),
    "bert": models.bert,
    "flan": models.flan,
    "template": lambda path: path.write_text("Listen. " + PLAIN),
    "dated": lambda path: path.write_text("{{ strftime_now('%Y') }}" + PLAIN),
}


class Jobs:
    """Runs each specification once, and makes what it names."""

    def __init__(self, node: conftest.Node) -> None:
        self._node, self._client = node, node.client
        self._made: dict[str, str] = {}
        self._ended: dict[str, Json] = {}

    def run(self, *layers: Fields) -> Json:
        document: Fields = {"env": {"PYTHONPATH": str(ROOT)}}
        for fields in layers:
            document = with_fields(document, fields)
        text = re.sub(r"\$(\w+)", lambda found: self._make(found[1]), json.dumps(document))
        if text not in self._ended:
            job_id = self._client.submit(json.loads(text))["job_id"]
            self._ended[text] = self._client.wait(job_id, timeout_s=conftest.WAIT_S)
        return self._ended[text]

    def result(self, *layers: Fields) -> tuple[Any, ...]:
        """Return a job's losses, its evaluations, and the steps that it has saved and would export.

        The digest of its state would not do, since that has the settings too, whether they took effect or not.
        """
        job = self.run(*layers)
        assert job["outcome"] == "COMPLETED", job["reason"]
        series = self._client.metrics(job["job_id"], name="eval_loss")["series"]
        saved = self._client.checkpoints(job["job_id"])
        (losses,) = self._client.metrics(job["job_id"], name="loss")["series"]
        return (
            losses["values"],
            [(each["steps"], each["values"]) for each in series],
            (
                [checkpoint["step"] for checkpoint in saved["checkpoints"]],
                saved["best_step"],
                saved["export_best"],
            ),
        )

    def refusal(self, *layers: Fields) -> str:
        try:
            job = self.run(*layers)
        except InvalidSpec as error:
            return str(error)
        assert job["outcome"] == "FAILED"
        return job["reason"]

    def log(self, *layers: Fields) -> str:
        return str(self._client.logs(self.run(*layers)["job_id"]))

    def _make(self, name: str) -> str:
        if name not in self._made and name in DATASETS:
            self._made[name] = self._node.dataset(DATASETS[name])
        elif name not in self._made:
            FILES[name](self._node.folder / name)
            self._made[name] = str(self._node.folder / name)
        return self._made[name]


@pytest.fixture(scope="module")
def jobs(node: conftest.Node) -> Jobs:
    return Jobs(node)


@pytest.mark.parametrize("path", CHANGES)
def test_a_field_has_an_effect_or_is_named(jobs: Jobs, path: str) -> None:
    value, base, continued = CHANGES[path]
    change = {path: value}
    assert jobs.result(base, change) != jobs.result(base)

    first = jobs.run(base, {f"{ARGS}.max_steps" if "framework" in base else "steps": 2})
    start = {"init_from.job": first["job_id"]}
    if continued == "refused":
        assert re.search(rf"\b{path}(\.\w+)? (from|must|cannot)", jobs.refusal(base, start, change))
    elif continued == "warned":
        assert f"warning: init_from: {path} has no effect" in jobs.log(base, start, change)
    else:
        assert jobs.result(base, start, change) != jobs.result(base, start)


def test_a_field_that_changes_nothing_shows_no_effect(jobs: Jobs) -> None:
    base = CHANGES[f"{ARGS}.eval_steps"].base
    assert jobs.result(base, {"notes": "again"}) == jobs.result(base)


def test_a_fine_tune_names_epochs_that_are_overruled_or_used_up(jobs: Jobs) -> None:
    path = f"{ARGS}.num_train_epochs"
    base = CHANGES[path].base
    assert f"warning: {path} has no effect" in jobs.log(base, {f"{ARGS}.max_steps": 2})
    again = jobs.run(base, {"init_from.job": jobs.run(base)["job_id"]})
    assert again["reason"].startswith(f"trained no step: {path}")


def test_a_new_stage_has_its_own_schedule_and_the_other_jobs_weights(jobs: Jobs) -> None:
    base = CHANGES[f"{ARGS}.eval_steps"].base
    first = jobs.run(base)
    start = {"init_from": {"job": first["job_id"], "weights_only": True}}
    _, evaluations, _ = jobs.result(base, start, {f"{ARGS}.learning_rate": 1e-30})
    assert evaluations == [([4, 6], [first["result"]["metrics"]["eval_loss"]] * 2)]
