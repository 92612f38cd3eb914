"""The recording that is shipped. ``tests/dashboard/test_demo.py`` opens it in a browser."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path

from distroml.cli.demo_dashboard.files import RECORDING, demo_files
from distroml.security.tokens import PREFIX
from tests.dashboard.recorder.privacy import ROOT, anonymous

MAX_BYTES = 500_000


def test_recording_is_small_and_included_in_the_wheel() -> None:
    assert len(RECORDING.read_bytes()) < MAX_BYTES
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    package = ROOT / "distroml"
    assert Path(str(RECORDING)) in {
        path for one in settings["package-data"]["distroml"] for path in package.glob(one)
    }


def test_recording_leaks_no_local_path_address_or_token() -> None:
    responses = json.loads(demo_files()["recording.json"])["responses"]
    del responses["/openapi.json"]
    text = re.sub(r'"data:image/[^"]*"', '""', json.dumps(list(responses.values())))
    paths = set(re.findall(r"(?:file://|(?<![\w/.:<>*}-]))(/[\w.-]+/[\w.-]+)", text))
    assert {one for one in paths if not one.startswith(("/api/", "/problems/"))} <= {
        "/opt/distroml",
        "/srv/distroml",
        "/usr/lib",
        "/__w/pytorch",  # where torch was built, as the errors of Gloo have it
    }
    assert set(re.findall(r"\b(\d+\.\d+\.\d+\.\d+):\d", text)) == {"127.0.0.1"}
    assert not re.search(rf"{PREFIX}\w{{30}}", text)


def test_paths_and_names_are_replaced_and_other_words_are_not() -> None:
    paths = {Path("/"): "/none", Path("/home/ml"): "/home/user", Path("/home/ml/run"): "/srv"}
    kept = {"ml": "html ml-team gpu70 /home/mlx", "png": "data:image/png;base64,A/ml/AA=="}
    own = ["file:///home/ml/run/a", "/home/ml/b", "ml@gpu7.example.org", "on\ngpu7:80", "ml"]
    text = anonymous(json.dumps([kept, own]), paths, host="gpu7.example.org", user="ml")
    assert json.loads(text) == [
        kept,
        ["file:///srv/a", "/home/user/b", "user@localhost", "on\nlocalhost:80", "user"],
    ]
