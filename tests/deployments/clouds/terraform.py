"""Terraform with the real providers, on a copy of ``deploy/clouds`` and without any credentials of this machine."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.deploy.clouds.stand_ins import DUMMY_CREDENTIALS
from tests.deployments.tools import ROOT, program

TOOLS = Path(sys.prefix) / "terraform"
LIMIT_S = 600
NETWORK = "127.40.0.0/16"
"""So that the nodes can really have their addresses, on loopback."""


class Terraform:
    """One cloud's folder. What is meant for any other address than loopback ends at ``proxy``."""

    def __init__(self, directory, cloud, proxy, variables, **environment):
        self._program = program(TOOLS / "bin" / "terraform")
        shutil.copytree(
            ROOT / "deploy",
            directory / "deploy",
            ignore=shutil.ignore_patterns(".terraform*", "*.tfstate*", "*.tfvars", "secrets"),
        )
        for name in ("constraints.txt", "distroml/deploy/torch_build.py"):
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, directory / name)
        self.folder = directory / "deploy" / "clouds" / cloud
        self.variables = variables
        self._environment = DUMMY_CREDENTIALS | environment
        self._environment |= {
            "PATH": os.defpath,
            "HOME": str(directory),
            "CHECKPOINT_DISABLE": "1",
            "TFLINT_DISABLE_VERSION_CHECK": "1",
            "NO_GCE_CHECK": "true",
            "HTTP_PROXY": proxy,
            "HTTPS_PROXY": proxy,
            "NO_PROXY": "127.0.0.1",
        }
        self.run("init", f"-plugin-dir={TOOLS / 'plugins'}")

    def run(self, *arguments, code=0, **changes):
        """What it prints, with ``changes`` to the variables."""
        (self.folder / "terraform.tfvars.json").write_text(json.dumps(self.variables | changes))
        return self._run([self._program, arguments[0], "-no-color", *arguments[1:]], code)

    def lint(self):
        self.run("validate")
        self.run("fmt", "-check", "-diff", ".", "../cluster")
        for folder in (".", "../cluster"):
            self._run([program(TOOLS / "bin" / "tflint"), f"--chdir={folder}"], 0)

    def state(self):
        return State(json.loads(self.run("show", "-json"))["values"])

    def mocked(self, test_file):
        """The state after an apply in which the cloud's provider checks each value, and creates nothing."""
        shutil.copy(test_file, self.folder)
        messages = [json.loads(line) for line in self.run("test", "-json", "-verbose").splitlines()]
        assert not [one["diagnostic"] for one in messages if "diagnostic" in one]
        return State(next(one["test_state"] for one in messages if one["type"] == "test_state"))

    def _run(self, command, code):
        done = subprocess.run(
            command,
            cwd=self.folder,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
        )
        lines = [one for one in done.stdout.splitlines() if '"type":"test_state"' not in one]
        assert done.returncode == code, "\n".join(lines)[-3000:] + done.stderr
        return done.stdout + " ".join(done.stderr.split())


class State:
    def __init__(self, values):
        self.outputs = {name: one["value"] for name, one in values["outputs"].items()}
        self._resources = values["root_module"]["resources"]

    def all(self, kind, name=None):
        """The values of the resources of a type."""
        return [
            one["values"]
            for one in self._resources
            if one["type"] == kind and name in (None, one["name"])
        ]

    def one(self, kind, name=None):
        (found,) = self.all(kind, name)
        return found
