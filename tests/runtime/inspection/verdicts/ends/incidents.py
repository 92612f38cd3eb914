"""Incidents in which a rank has ended, and their verdicts."""

from distroml.model import Cause, FailureKind, Incident
from distroml.model.jobs.evidence.clues import Clues
from distroml.model.jobs.evidence.ends import EndEvidence
from distroml.runtime.inspection.verdicts.explaining import explain
from distroml.runtime.inspection.verdicts.verdict import Setting
from distroml.spec import JobSpec

TORCH = "/venv/lib/python3.12/site-packages/torch"
DURING = "\nDuring handling of the above exception, another exception occurred:\n\n"
LOST_PEER = (
    "RuntimeError: [gloo/transport/tcp/pair.cc:553] Connection closed by peer [10.0.0.7]:4242"
)


def raised(error, line=41):
    return (
        "Traceback (most recent call last):\n"
        '  File "/home/me/train.py", line 90, in <module>\n    main()\n'
        f'  File "/home/me/train.py", line {line}, in main\n    loss = model(x)\n           ^^^^^^^^\n'
        f'  File "{TORCH}/nn/module.py", line 7, in _call\n    return forward(x)\n'
        f'  File "{TORCH}/nn/linear.py", line 125, in forward\n    return linear(x)\n{error}\n'
    )


def verdict(exit_code=1, traceback=None, *, clues=None, launched=True, cause=None, **ending):
    """Return the verdict on rank 1 of three, which runs on host b. Without evidence, the incident has no clues."""
    if ending or clues:
        clues = Clues(ending=EndEvidence(**ending), **clues or {})
    ended = "killed by a signal" if (exit_code or 0) < 0 else f"exited with code {exit_code}"
    fields = {
        "kind": FailureKind.ERROR if traceback else FailureKind.EXIT,
        "rank": 1,
        "node": "b",
        "error": traceback.splitlines()[-1] if traceback else ended,
    }
    incident = Incident(
        number=1,
        generation=1,
        reason="generation 1: worker 1 on node b failed",
        cause=Cause(
            exit_code=exit_code, traceback=traceback, clues=clues, **fields | (cause or {})
        ),
        collateral=(),
        observed_at=0.0,
        decided_at=0.0,
        highest_step=0,
    )
    setting = Setting(
        spec=JobSpec(name="job", script="train.py"),
        nodes={0: "a", 1: "b", 2: "c"},
        launcher_host="a" if launched else "",
    )
    return explain(incident, setting)
