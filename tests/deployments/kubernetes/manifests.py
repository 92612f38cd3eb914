"""What the manifests say, and what a kubelet would make of it. Needs no kubectl."""

import re
import shutil

import yaml

from distroml.deploy.kubernetes.credentials import write_secrets
from tests.deployments.tools import ROOT

DIRECTORY = ROOT / "deploy" / "kubernetes"
KUSTOMIZATION = yaml.safe_load((DIRECTORY / "kustomization.yaml").read_text())
FILES = [DIRECTORY / name for name in KUSTOMIZATION["resources"] if name != "secrets"]
OBJECTS = {
    (one["kind"], one["metadata"]["name"]): one
    for path in FILES
    for one in yaml.safe_load_all(path.read_text())
}


def copy_with_secrets(directory):
    """The manifests as a user has them after the first command."""
    shutil.copytree(DIRECTORY, directory, ignore=shutil.ignore_patterns("secrets"))
    write_secrets(directory / "secrets", namespace="distroml", voters=3, learners=64)
    return directory


def pod_spec(kind, name):
    return OBJECTS[kind, name]["spec"]["template"]["spec"]


def secrets_in(volume):
    """The mode of its files, and the Secrets that it needs."""
    if "secret" in volume:
        return volume["secret"]["defaultMode"], [volume["secret"]["secretName"]]
    sources = [one["secret"] for one in volume["projected"]["sources"]]
    needed = [one["name"] for one in sources if not one.get("optional")]
    return volume["projected"]["defaultMode"], needed


def arguments_and_variables(container, name="", address=""):
    fields = {"metadata.name": name, "metadata.namespace": "distroml", "status.podIP": address}
    literals = {one["name"]: one["literals"] for one in KUSTOMIZATION["configMapGenerator"]}
    variables = dict(
        line.split("=", 1)
        for source in container["envFrom"]
        for line in literals[source["configMapRef"]["name"]]
    )

    def expanded(text):
        return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)

    for one in container["env"]:
        if "value" in one:
            variables[one["name"]] = expanded(one["value"])
        else:
            variables[one["name"]] = fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
    return [expanded(one) for one in container["args"]], variables
