from __future__ import annotations

import pytest

from tests.ci.relevance import Distance, nearest_change

FILE = "tests/launcher/test_run.py"
IMPORTED = frozenset({"distroml/errors.py", "tests/http/test_helpers.py"})


@pytest.mark.parametrize(
    ("file", "path", "distance"),
    [
        (FILE, FILE, Distance.ITSELF),
        (FILE, "distroml/launcher/options.py", Distance.FOLDER),
        (FILE, "tests/launcher/conftest.py", Distance.FOLDER),
        (FILE, "tests/launcher/data/input.json", Distance.PART),
        (FILE, "distroml/launcher/rendezvous/gathering.py", Distance.PART),
        (FILE, "distroml/errors.py", Distance.PART),
        (FILE, "tests/http/test_helpers.py", Distance.PART),
        (FILE, "distroml/runtime/script/inside/restore/rollback/plans.py", Distance.AREA),
        (FILE, "tests/launcher/test_options.py", None),
        (FILE, "distroml/http/routes/jobs.py", None),
        (FILE, "docs/run/distroml-run.md", None),
        ("tests/docs/test_walkthroughs.py", "README.md", Distance.FOLDER),
        ("tests/dashboard/test_jobs.py", "dashboard/src/pages/jobs.tsx", Distance.PART),
        ("tests/deployments/test_systemd.py", "deploy/systemd/install.sh", Distance.PART),
        ("tests/deployments/clouds/test_aws.py", "distroml/deploy/clouds/aws.py", Distance.FOLDER),
        ("tests/deployments/kubernetes/test_pods.py", "deploy/kubernetes/a.yaml", Distance.FOLDER),
        ("tests/stacks/test_floors.py", "constraints.txt", Distance.FOLDER),
        ("tests/test_packaging.py", "wheels/backend.py", Distance.FOLDER),
        ("tests/test_packaging.py", "LICENSE", None),
        ("tests/chaos/test_runs.py", "distroml/consensus/machine.py", Distance.AREA),
        ("tests/suite/test_record.py", "tests/suite/record.jsonl", None),
    ],
)
def test_the_distance_of_a_change(file, path, distance):
    change = nearest_change(file, IMPORTED, {path: 1})
    assert (change and change.distance) == distance


def test_the_closest_change_counts_and_of_those_the_newest():
    changes = {"distroml/errors.py": 0, "distroml/launcher/a.py": 3, "distroml/launcher/b.py": 2}
    assert nearest_change(FILE, IMPORTED, changes).path == "distroml/launcher/b.py"
