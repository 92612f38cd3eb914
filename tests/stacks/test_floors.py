"""The tests in process pass with the lowest version of each package that pyproject.toml accepts."""

import json
import os
import subprocess

import pytest
from packaging.version import Version

from tests.stacks.environments import FLOOR_EXTRAS, OLDEST, ROOT, floors

pytestmark = pytest.mark.slow
LIMIT_S = 900
NEED_NEWER = (
    # The manual says that these tensors need a newer pyarrow.
    "tests/runtime/datasets/formats/test_tables.py::test_tensors_of_any_shape",
    # The test itself stops a clock that older versions of botocore lack.
    "tests/runtime/datasets/cache/server/test_bucket_stores.py::test_a_range_has_the_signature",
)


def run(*arguments):
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(
        [OLDEST.python(), *arguments],
        cwd=ROOT,
        env=environ | OLDEST.variables(),
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
    )
    assert done.returncode == 0, done.stdout[-8000:] + done.stderr
    return done.stdout


def test_the_oldest_stack_has_the_floors():
    listed = json.loads(run("-m", "pip", "list", "--format=json"))
    installed = {one["name"].lower().replace("_", "-"): Version(one["version"]) for one in listed}
    above = {
        name
        for name, floor in floors(*FLOOR_EXTRAS).items()
        if installed[name].release[:2] != (*Version(floor).release, 0)[:2]
    }
    assert above == {"tokenizers"}


@pytest.mark.timeout(LIMIT_S)
@pytest.mark.parametrize(
    ("tier", "folders"),
    [
        ("quick", "http security"),
        ("quick", "cli client sdk"),
        ("quick", "common compat model node spec"),
        ("quick", "runtime/datasets"),
        ("integration", "runtime/datasets"),
    ],
)
def test_the_tests_in_process_pass_at_the_floors(tier, folders):
    paths = [f"tests/{one}" for one in folders.split()]
    left_out = ["-m", "not frameworks", *(f"--deselect={one}" for one in NEED_NEWER)]
    unrecorded = ["-p", "no:cacheprovider", f"--record={os.devnull}"]
    run("-m", "pytest", "-q", f"--tier={tier}", *unrecorded, *paths, *left_out)
