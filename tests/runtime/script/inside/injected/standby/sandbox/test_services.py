"""A tracker's calls wait until the script leaves the sandbox, and a model comes from the hub's cache."""

import select
import socket

import pytest

from distroml.runtime.script.inside.injected import line
from tests.runtime.script.inside.injected.standby.sandbox.scripts import Run

TRACKER = """
class Active:
    def __init__(self, name): self.name = name
    def tag(self, tags): tell(self.name, tags)
def tell(*words):
    with open({path!r}, "a") as file: print(*words, file=file)
def start_run(name):
    tell("start", name)
    return Active(name)
def active_run(): return None
def log_metric(value): tell("metric", value)
def fail(): raise OSError("no server")
"""


@pytest.fixture
def heard(run: Run):
    """A function that returns what a module with the name of a tracker has been told."""
    (path := run.top / "heard").touch()
    (run.top / "code/mlflow.py").write_text(TRACKER.format(path=str(path)))
    return lambda: path.read_text().splitlines()


@pytest.mark.integration
def test_the_calls_of_the_setup_are_made_at_the_release_and_those_of_steps_never(run: Run, heard):
    output = run.succeed("""
        enter()
        from mlflow import log_metric, start_run
        active, tags = start_run("first"), {"a": 1}
        active.tag(tags)
        tags["b"] = 2
        sandbox.begin_steps()
        log_metric("false"), active.tag("false")
        sandbox.leave()
        log_metric("real"), active.tag("real")
        print(active.name)
    """)
    assert (output, heard()) == (
        "first\n",
        ["start first", "first {'a': 1}", "metric real", "first real"],
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("os.mkdir(mlflow.start_run('a').name)", "needs mlflow.start_run().name"),
        ("if mlflow.active_run(): pass", "needs mlflow.active_run()"),
        ("if mlflow.active_run() is None: mlflow.start_run('a')", "active_run() has failed"),
        ("sandbox.begin_steps(); lazy = mlflow.start_run('a')", "needs mlflow.start_run()"),
        ("mlflow.fail()", "fail() has failed at the takeover: no server"),
    ],
    ids=["value", "truth", "none", "lazy", "error"],
)
def test_a_script_never_goes_on_with_a_wrong_stand_in(run: Run, heard, code, reason):
    outcome = run.execute("enter(); import mlflow", code, "sandbox.leave()")
    assert [reason in refusal for refusal in outcome.refusals] == [True], outcome
    assert heard() == []


COMMIT, OTHER = "c" * 40, "d" * 40
CONFIG = "hub.hf_hub_download('a/b', 'config.json')"
OPTIONAL = "with suppress(OSError): hub.hf_hub_download('a/b', 'added.json')"


@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.parametrize(
    ("code", "of_rank", "reason"),
    [
        (f"assert Path({CONFIG}).read_text() == '{{}}'", f"{COMMIT}/config.json", ""),
        (OPTIONAL, f"{COMMIT}/config.json", ""),
        (OPTIONAL, f"{COMMIT}/added.json", f"{COMMIT}/added.json"),
        ("hub.snapshot_download('a/b')", f"{COMMIT}/added.json", f"{COMMIT}/added.json"),
        (CONFIG, f"{OTHER}/config.json", f"{OTHER}/config.json"),
        (
            "with suppress(OSError): hub.create_repo('a/c', token='none')",
            f"{COMMIT}/config.json",
            "contacts the Hugging Face hub",
        ),
    ],
    ids=["cached", "nobody-has-it", "rank-has-it", "partial", "other-commit", "upload"],
)
def test_the_hub_is_read_from_its_cache_without_a_contact(run: Run, code, of_rank, reason):
    repository = run.top / "hf/hub/models--a--b"
    files = {f"snapshots/{commit}/config.json": "{}" for commit in (COMMIT, OTHER)}
    for name, text in (files | {"refs/main": COMMIT}).items():
        (repository / name).parent.mkdir(parents=True)
        (repository / name).write_text(text)
    with socket.create_server(("127.0.0.1", 0)) as server:
        outcome = run.execute(
            f"sandbox.hub.wanted = ['models--a--b/snapshots/{of_rank}']",
            "enter(); from contextlib import suppress; import huggingface_hub as hub",
            code,
            "sandbox.leave(); assert not hub.constants.HF_HUB_OFFLINE",
            HF_HOME=str(run.top / "hf"),
            HF_HUB_OFFLINE="0",
            HF_ENDPOINT="http://{}:{}".format(*server.getsockname()),
            **{line.REHEARSES: "1"},
        )
        assert not select.select([server], [], [], 0)[0]
    assert [reason in refusal for refusal in outcome.refusals] == [True] * bool(reason), outcome
    assert outcome.code == bool(reason), outcome
