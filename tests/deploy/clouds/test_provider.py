"""The provider's command against stand-ins: repeated calls, refusals and outages. tests/deployments/clouds adds Terraform and moto."""

import io
import json
import os
import subprocess
from urllib.parse import parse_qs

import pytest

from distroml.deploy.clouds import calls
from distroml.deploy.clouds.__main__ import main
from distroml.model.nodes.provider_calls import HostRequest
from tests.deploy.clouds.stand_ins import DUMMY_CREDENTIALS, STAND_INS, StandIn
from tests.node.notices.stand_in import CUT_OFF, serving

A, B, C = (f"a100-0000000{digit}" for digit in "abc")
MACHINES = {
    "aws": {"template": "lt-1"},
    "gcp": {"template": "projects/p/global/instanceTemplates/a100", "zone": "west1-a"},
    "azure": {
        "properties": {"osProfile": {}, "networkProfile": {"networkInterfaceConfigurations": [{}]}}
    },
}
CREATE = {"gcp": ("POST", "/instances"), "azure": ("PUT", "/virtualMachines/")}
LIST = {"gcp": ("GET", "/instances?"), "azure": ("GET", "/virtualMachines?")}
both = pytest.mark.parametrize("cloud", ["gcp", "azure"])


class Ec2(StandIn):
    """Only the responses that moto never gives."""

    def __init__(self):
        super().__init__("aws")
        self.run = None

    def answer(self, request, path, query):
        if request.method == "GET":
            return self.objects[path.split("/", 2)[2]]
        if parse_qs(request.body.decode())["Action"] == ["RunInstances"]:
            return self.run
        return "<DescribeInstancesResponse><reservationSet/></DescribeInstancesResponse>"

    def refusal(self, status, code):
        error = f"<Error><Code>{code}</Code><Message>Refused.</Message></Error>"
        return status, f"<Response><Errors>{error}</Errors></Response>"


@pytest.fixture
def service(cloud):
    stand_in = (STAND_INS | {"aws": Ec2})[cloud]()
    pool = {"zone_label": "west1-a", "script": "#!/bin/bash\nenv", "machine": MACHINES[cloud]}
    stand_in.objects[calls.POOLS_KEY] = {"a100": pool}
    with serving(stand_in) as stand_in.url:
        yield stand_in


@pytest.fixture
def call(cloud, service, tmp_path, monkeypatch, capsys):
    """Returns the answers by name, or what is printed if it is to fail with ``code``."""
    url, config = service.url, tmp_path / "cloud.json"
    settings = {
        "aws": {"region": "us-west-2", "bucket": "setup", "ec2_endpoint": url, "s3_endpoint": url},
        "gcp": {
            "project": "p",
            "zones": ["west1-a", "west1-b"],
            "compute": url,
            "bucket": f"{url}/setup",
        },
        "azure": {"management": url, "group": "/subscriptions/s", "client_id": "c", "bucket": url},
    }[cloud]
    config.write_text(json.dumps(settings | {"cloud": cloud, "cluster_id": "lab", "metadata": url}))
    monkeypatch.setattr(calls, "POLL_S", 0)
    for name in [one for one in os.environ if one.startswith("AWS_") or "proxy" in one.lower()]:
        monkeypatch.delenv(name)
    for name, value in DUMMY_CREDENTIALS.items():
        monkeypatch.setenv(name, value)

    def run(argument, *names, code=0, **changes):
        pool, hosts = {"name": "a100", "slots": 8}, [{"name": name} for name in names]
        sent = {"action": argument, "cluster_id": "lab", "pool": pool, "hosts": hosts, "new": 1}
        monkeypatch.setattr("sys.stdin", io.StringIO(json.dumps(sent | changes)))
        ended, said = main(["--config", str(config), argument]), capsys.readouterr()
        assert ended == code, said
        assert "dummy" not in said.out + said.err
        if code:
            assert not said.out
            return said.err
        return {one["name"]: one for one in json.loads(said.out)["hosts"]}

    return run


def states(answers):
    return {name: one["state"] for name, one in answers.items()}


@both
def test_create_and_terminate_are_idempotent(call, service):
    for _ in range(2):
        assert states(call("create", A, B, C)) == dict.fromkeys((A, B, C), "exists")
    assert len(service.machines) == 3
    for _ in range(2):
        assert states(call("terminate", B)) == {B: "gone"}
        assert set(call("list")) == {A, C}


@both
def test_a_host_that_is_not_listed_yet_is_not_made_twice(cloud, call, service):
    call("create", A)
    (before,) = service.machines.values()
    service.faults[LIST[cloud]] = {"value": []}
    assert states(call("create", A)) == {A: "exists"}
    assert [one is before for one in service.machines.values()] == [True]


@both
def test_machines_of_others_are_neither_listed_nor_terminated(call, service):
    service.add("voter", {calls.CLUSTER_TAG: "lab"})
    service.add(A, calls.tags_of("another", "a100", A))
    service.add(B, calls.tags_of("lab", "h100", B))
    service.add(C, {})
    assert call("list") == {}
    assert set(states(call("terminate", A, B, C)).values()) == {"gone"}
    assert len(service.machines) == 4


@both
def test_a_host_can_be_terminated_after_its_pool_has_left_terraform(call, service):
    service.add("elsewhere", calls.tags_of("lab", "a100", A))
    service.objects[calls.POOLS_KEY] = {}
    assert states(call("terminate", A)) == {A: "gone"}
    assert not service.machines


@pytest.mark.parametrize(
    ("cloud", "code", "state"),
    [
        ("gcp", "ZONE_RESOURCE_POOL_EXHAUSTED_WITH_DETAILS", "no_capacity"),
        ("gcp", "QUOTA_EXCEEDED", "no_capacity"),
        ("gcp", "SERVICE_ACCOUNT_ACCESS_DENIED", "failed"),
        ("azure", "ZonalAllocationFailed", "no_capacity"),
        ("azure", "OSProvisioningClientError", "failed"),
    ],
)
def test_a_creation_that_fails_after_it_was_accepted(call, service, code, state):
    service.late_error = code
    expected = {"name": A, "state": state, "message": f"{code}: Try another zone."}
    for _ in range(2):
        assert call("create", A) == {A: expected}
    call("terminate", A)
    assert not service.machines


@both
def test_a_slow_creation_counts_as_accepted(call, service, monkeypatch):
    monkeypatch.setattr(calls, "VERDICT_S", 0)
    service.faults["GET", "instanceView"] = {"properties": {"provisioningState": "Creating"}}
    assert states(call("create", A)) == {A: "exists"}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("cloud", "refusal", "state"),
    [
        ("gcp", (403, "quotaExceeded"), "no_capacity"),
        ("gcp", (403, "forbidden"), "failed"),
        ("gcp", (403, "rateLimitExceeded"), None),
        ("gcp", (503, "backendError"), None),
        ("azure", (409, "OperationNotAllowed", "exceeds LowPriorityCores quota"), "no_capacity"),
        ("azure", (409, "OperationNotAllowed"), "failed"),
        ("azure", (409, "SkuNotAvailable"), "no_capacity"),
        ("azure", (429, "OperationNotAllowed"), None),
        ("aws", (500, "InsufficientInstanceCapacity"), "no_capacity"),
        ("aws", (400, "MaxSpotInstanceCountExceeded"), "no_capacity"),
        ("aws", (403, "UnauthorizedOperation"), "failed"),
        ("aws", (503, "RequestLimitExceeded"), None),
    ],
)
def test_a_refusal_is_told_from_an_unknown_outcome(cloud, call, service, refusal, state):
    service.run = service.faults[CREATE.get(cloud, ("", ""))] = service.refusal(*refusal)
    if state is None:
        assert refusal[1] in call("create", A, code=1)
    else:
        said = call("create", A)[A]
        assert (said["state"], said["message"].partition(":")[0]) == (state, refusal[1])


@pytest.mark.integration
@pytest.mark.parametrize("cloud", ["aws"])
def test_ec2_gets_the_same_token_again_and_may_answer_with_an_ended_instance(call, service):
    service.run = service.refusal(400, "IdempotentParameterMismatch")
    assert states(call("create", A)) == {A: "exists"}
    item = "<instanceId>i-1</instanceId><instanceState><name>terminated</name></instanceState>"
    service.run = f"<Response><instancesSet><item>{item}</item></instancesSet></Response>"
    assert states(call("create", A)) == {A: "failed"}
    sent = [parse_qs(one.body.decode()).get("ClientToken") for one in service.requests]
    assert list(filter(None, sent)) == [[f"lab-{A}"]] * 2


@pytest.mark.parametrize("cloud", ["azure"])
def test_only_the_host_with_an_unknown_outcome_is_left_out(call, service):
    service.faults["PUT", B] = (500, "")
    assert states(call("create", A, B)) == {A: "exists"}


@both
@pytest.mark.parametrize("failure", [(429, ""), (403, ""), (404, ""), (302, ""), "<html>", CUT_OFF])
def test_a_list_that_fails_on_its_second_page_is_no_answer(cloud, call, service, failure):
    call("create", A, B, C)
    service.faults["GET", {"gcp": "pageToken", "azure": "skiptoken"}[cloud]] = failure
    call("list", code=1)
    call("terminate", C, code=1)


@both
def test_a_machine_that_is_being_deleted_is_not_listed(call, service):
    call("create", A)
    (machine,) = service.machines.values()
    machine.update(status="STOPPING", properties={"provisioningState": "Deleting"})
    assert call("list") == {}


@both
def test_a_refused_termination_is_not_reported_as_gone(call, service):
    call("create", A)
    service.faults["DELETE", ""] = service.refusal(400, "Locked")
    assert call("terminate", A)[A] == {"name": A, "state": "failed", "message": "Locked: Refused."}


@both
def test_a_machine_without_an_identity_says_so(call, service):
    service.faults["GET", "/token"] = (404, "no identity")
    assert "/token: HTTP 404: no identity" in call("list", code=1)


@pytest.mark.parametrize("cloud", ["gcp"])
@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"version": 2}, "version 2"),
        ({"cluster_id": "other"}, "is for cluster 'lab', not 'other'"),
        ({"action": "terminate"}, "the call is for 'terminate'"),
        ({"pool": "a100"}, "not a call of the leader"),
        ({"pool": {"name": "h100", "slots": 1}, "hosts": []}, "has no 'h100', only: a100"),
        ({"pool": {"name": "a100", "slots": 1, "labels": {"zone": "b"}}}, "hosts into west1-a"),
        ({"hosts": [{"name": "lab-voter-1"}]}, "not the name of a host of 'a100'"),
        ({"hosts": [{"name": A, "environment": {"PATH": ""}}]}, "not a setting"),
    ],
)
def test_a_wrong_call_starts_nothing(call, service, changes, expected):
    assert expected in call("create", A, code=2, **changes)
    assert not service.machines


@pytest.mark.parametrize("content", [None, "", '{"cloud": "other"}', '{"cloud": "gcp"}'])
def test_wrong_settings_are_named(tmp_path, capsys, content):
    if content is not None:
        (tmp_path / "cloud.json").write_text(content)
    assert main(["--config", str(tmp_path / "cloud.json"), "list"]) == 2
    assert "cloud.json cannot be used" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("given", "labels"), [("", "zone=z"), ("pool=p,zone=z,spot=", "pool=p,spot=,zone=z")]
)
def test_a_script_gets_its_variables_as_they_are(given, labels):
    text = 'it\'s $HOME "and" more'
    host = HostRequest(name=A, environment={"DISTROML_LABELS": given, "DISTROML_CLUSTER_ID": text})
    script = calls.script_for(host, calls.Pool("z", "#!/bin/bash\nenv", {}))
    assert script.startswith("#!/bin/bash\n")
    printed = subprocess.check_output(["bash", "-c", script], text=True).splitlines()
    assert {f"DISTROML_LABELS={labels}", f"DISTROML_CLUSTER_ID={text}"} <= set(printed)
