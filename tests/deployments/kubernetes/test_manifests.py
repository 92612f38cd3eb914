"""The manifests against Kubernetes' schemas, its API server and its controllers."""

import subprocess

import pytest
import yaml

from distroml.spec import convert_spec
from tests.deployments.kubernetes.manifests import DIRECTORY, FILES, OBJECTS, secrets_in
from tests.deployments.kubernetes.support import started, until
from tests.deployments.tools import program

pytestmark = pytest.mark.timeout(600)
PODS = "/api/v1/namespaces/distroml/pods"
VOTERS = "/apis/apps/v1/namespaces/distroml/statefulsets/distroml"
BUDGET = "/apis/policy/v1/namespaces/distroml/poddisruptionbudgets/distroml"


@pytest.mark.parametrize("version", ["1.31", "1.34", "1.37"])
def test_every_manifest_fits_the_schemas(version):
    command = [program("kubernetes-validate"), "--strict", "-k", version, *FILES]
    said = subprocess.run(command, capture_output=True, text=True)
    assert (said.returncode, said.stdout.count("passed for resource")) == (0, len(OBJECTS)), said


def test_every_file_is_applied_but_the_example_which_is_valid():
    others = {path.name for path in set(DIRECTORY.glob("*.yaml")) - set(FILES)}
    assert others == {"kustomization.yaml", "example.yaml"}
    convert_spec(yaml.safe_load((DIRECTORY / "example.yaml").read_text())["spec"])


def test_pods_are_admitted_and_name_secrets_and_settings_that_exist(real_api):
    listed = real_api.kubectl("get", "statefulsets,deployments", "-n", "distroml", "-o", "yaml")
    specs = [one["spec"]["template"]["spec"] for one in yaml.safe_load(listed)["items"]]
    assert len(specs) == 3
    here = "/api/v1/namespaces/distroml"
    for spec in specs:
        for name in secrets_in(spec["volumes"][0])[1]:
            real_api("GET", f"{here}/secrets/{name}")
        for source in spec["containers"][0]["envFrom"]:
            real_api("GET", f"{here}/configmaps/{source['configMapRef']['name']}")
        # What controllers would add.
        spec["volumes"].append({"name": "data", "emptyDir": {}})
        spec["serviceAccountName"] = "distroml-operator"
        pod = {"metadata": {"name": "trial"}, "spec": spec}
        real_api("POST", f"{PODS}?dryRun=All", pod)
        del spec["securityContext"]
        assert "restricted" in real_api.ask("POST", f"{PODS}?dryRun=All", pod)[1]["message"]


def test_an_update_and_evictions_take_one_voter_at_a_time(real_api):
    api = real_api

    def uid(ordinal):
        return api.ask("GET", f"{PODS}/distroml-{ordinal}")[1]["metadata"]["uid"]

    def make_ready(ordinal):
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        api("PATCH", f"{PODS}/distroml-{ordinal}/status", {"status": status})

    with started(
        program("kube-controller-manager", api.programs),
        f"--kubeconfig={api.kubeconfig}",
        "--controllers=statefulset,disruption,serviceaccount",
        "--leader-elect=false",
        "--secure-port=0",
    ):
        old = until(lambda: [uid(0), uid(1), uid(2)], "all voters, although none is ready")
        for ordinal in range(3):
            make_ready(ordinal)
        until(lambda: api("GET", BUDGET)["status"]["disruptionsAllowed"] == 1, "a budget of one")
        api("PATCH", VOTERS, {"spec": {"template": {"metadata": {"labels": {"new": "yes"}}}}})
        for ordinal in (2, 1, 0):
            until(lambda at=ordinal: uid(at) != old[at], f"a new voter {ordinal}")
            until(lambda: api("GET", BUDGET)["status"]["disruptionsAllowed"] == 0, "no budget")
            assert [uid(lower) for lower in range(ordinal)] == old[:ordinal]
            make_ready(ordinal)
