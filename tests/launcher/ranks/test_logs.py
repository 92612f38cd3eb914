"""The log files that only serve ``--tee`` take bounded space."""

import os

import pytest

from distroml.launcher import options
from distroml.launcher.cluster import Host
from distroml.launcher.ranks import tee
from distroml.launcher.ranks.logs import Logs
from distroml.runtime.script.worker.processes.launcher_link import Starting


@pytest.mark.parametrize("is_kept", [False, True])
def test_printed_lines_and_earlier_attempts_are_kept_only_on_request(
    is_kept, tmp_path, capfd, monkeypatch
):
    monkeypatch.setattr(tee, "FREE_BYTES", 2**14)
    words = ["--log-dir", str(tmp_path / "kept")] * is_kept + ["--role", "a:", "-t1", "t.py"]
    logs = Logs(options.parse(words, {}), Host(tmp_path, 1, {}), "7")
    lines = [f"{number:999}\n" for number in range(256)]
    for attempt in range(3):
        path = logs.open(Starting(0, 0, attempt)).stdout
        with open(path, "a") as file:
            file.writelines(lines)
    logs.close()
    assert capfd.readouterr().out == "".join(f"[a:0]:{line}" for line in lines) * 3
    assert len(list(tmp_path.rglob("attempt_*"))) == (3 if is_kept else 1)
    assert (os.stat(path).st_blocks * 512 > 2**16) == is_kept
