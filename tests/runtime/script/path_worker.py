"""As much of a worker as gives scripts their path: ``python -m ... RUN PARENT UID``.

Each line of its input is a shell command, as JSON, to be run in the scripts' place or, after ``host:``, in its own.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from distroml.common.host.isolation import mount_point
from distroml.common.host.isolation.sandbox import PR_SET_DUMPABLE
from distroml.common.host.isolation.system_calls import call
from distroml.runtime.script.worker.processes.same_path import SamePath


def main(run, parent, uid):
    mount_point.PARENT = Path(parent)
    if uid := int(uid):
        os.setgroups([])
        os.setresgid(uid, uid, uid)
        os.setresuid(uid, uid, uid)
        call("prctl", PR_SET_DUMPABLE, 1, 0, 0, 0)
    same_path = SamePath(Path(run), "a")
    for command in map(json.loads, sys.stdin):
        view = same_path.view(os.environ, lambda: None)
        same_path.warn()
        start = subprocess.Popen if command.startswith("host:") else view.popen
        words = ["sh", "-ec", command.removeprefix("host:")]
        process = start(words, env=os.environ, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        print("answer", json.dumps(process.communicate(timeout=60)[0].decode()), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
