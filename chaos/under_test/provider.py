"""``python -m chaos.under_test.provider CLOUD MODULE ADDRESS ARGUMENT...``: the local provider, with nodes under test.

Its nodes run MODULE and listen at ADDRESS. In the directory CLOUD it records each call, and keeps the nodes' logs, which would
otherwise be deleted with their hosts. The other arguments are the local provider's.
"""

from __future__ import annotations

import io
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from distroml.deploy import local_provider

CALLS = "calls.jsonl"
BY_HARNESS = "CHAOS_OWN_CALL"
"""The environment variable that marks the harness's own calls, which are neither recorded nor made to fail."""
ANSWERS_LOST = "answers-lost"
"""While a file whose name starts with this exists, each call takes effect and then fails."""


def reroute_nodes(cloud: Path, module: str, address: str) -> None:
    """Change the command and the log file of each node that this process starts."""
    start: Any = subprocess.Popen

    def rerouted(command: list[str], *, env: dict[str, str], **options: Any) -> Any:
        name = env["DISTROML_NAME"]
        words = [word.replace("127.0.0.1:", f"{address}:") for word in command]
        words[words.index("distroml.node")] = module
        # Otherwise the node would inherit the leader's name and failpoints.
        own = {"CHAOS_NODE": name, "CHAOS_FAILPOINTS": ""}
        with (cloud / f"{name}.log").open("ab") as log:
            return start(words, env=env | own, **options | {"stdout": log, "stderr": log})

    setattr(subprocess, start.__name__, rerouted)


def main() -> None:
    """Record the call on standard input, and carry it out."""
    cloud, module, address = Path(sys.argv.pop(1)), sys.argv.pop(1), sys.argv.pop(1)
    call = sys.stdin.buffer.read()
    by_cluster = not os.environ.pop(BY_HARNESS, "")
    if by_cluster:
        with (cloud / CALLS).open("ab", buffering=0) as calls:
            calls.write(call + b"\n")
    sys.stdin = io.TextIOWrapper(io.BytesIO(call))
    reroute_nodes(cloud, module, address)
    local_provider.main()
    if by_cluster and any(cloud.glob(f"{ANSWERS_LOST}*")):
        sys.exit("the connection to the cloud was reset")


if __name__ == "__main__":
    main()
