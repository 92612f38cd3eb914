"""Each cloud after ``terraform apply``: AWS on moto, and the others with mock providers and our stand-ins."""

import base64
import contextlib
import hashlib
import http.client
import logging
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import boto3
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from moto.core import DEFAULT_ACCOUNT_ID
from moto.server import ThreadedMotoServer

from tests.deploy.clouds.stand_ins import STAND_INS, StandIn
from tests.deployments.clouds.terraform import NETWORK, State, Terraform
from tests.node.notices.stand_in import serving

HERE = Path(__file__).parent
REGION = "us-west-2"


@dataclass
class Cloud:
    name: str
    terraform: Terraform
    state: State
    service: Any
    voter_scripts: dict[str, str]
    zones: list[str]
    """As the label has them. The pool is in the second."""
    urls: list[str]
    """The URLs of all services that a machine has to reach."""

    def host_scripts(self):
        """The start-up scripts of the pools' machines."""
        return [self.service.script_of(one) for one in list(self.service.machines.values())]


class Aws(StandIn):
    """The metadata service, and S3 in front of moto, which checks no signature."""

    ROLE = Credentials("ASIADUMMY", "dummy/secret+", "dummy//token==")

    def __init__(self, moto):
        super().__init__("aws")
        session = boto3.Session("dummy", "dummy", region_name=REGION)
        self.ec2, self.s3, self.iam = (
            session.client(one, endpoint_url=moto) for one in ("ec2", "s3", "iam")
        )
        path = "/latest/meta-data/iam/security-credentials/"
        keys = dict(
            zip(
                ("AccessKeyId", "SecretAccessKey", "Token"),
                self.ROLE.get_frozen_credentials(),
                strict=False,
            )
        )
        self.metadata.answers |= {path: "role", f"{path}role": keys}

    @property
    def machines(self):
        filters = [
            {"Name": "tag:distroml-pool", "Values": ["*"]},
            {"Name": "instance-state-name", "Values": ["pending", "running"]},
        ]
        found = self.ec2.describe_instances(Filters=filters)["Reservations"]
        return {one["InstanceId"]: one for group in found for one in group["Instances"]}

    @machines.setter
    def machines(self, _):
        """They are moto's."""

    def set_address(self, address):
        self.metadata.answers["/latest/meta-data/local-ipv4"] = address

    def script_of(self, machine):
        found = self.ec2.describe_instance_attribute(
            InstanceId=machine["InstanceId"], Attribute="userData"
        )
        return base64.b64decode(found["UserData"]["Value"]).decode()

    def answer(self, request, path, query):
        if path.startswith("/latest/"):
            return self.metadata(request)
        if not request.headers["User-Agent"].startswith("Botocore") and not self._is_signed(
            request
        ):
            return 403, "SignatureDoesNotMatch"
        _, bucket, key = path.split("/", 2)
        return self.s3.get_object(Bucket=bucket, Key=key)["Body"].read()

    def _is_signed(self, request):
        """By botocore's judgement of what curl has sent."""
        sent = {k: v for k, v in request.headers.items() if k.lower().startswith("x-amz-")}
        same = AWSRequest("GET", self.url + request.path, sent)
        same.context["timestamp"] = request.headers["x-amz-date"]
        signer = S3SigV4Auth(self.ROLE, "s3", REGION)
        signature = signer.signature(
            signer.string_to_sign(same, signer.canonical_request(same)), same
        )
        return (
            request.headers["Authorization"].endswith(f"Signature={signature}")
            and request.headers["x-amz-security-token"] == self.ROLE.token
            and request.headers["x-amz-content-sha256"] == hashlib.sha256().hexdigest()
        )


def _variables(wheel, zones, machine, **more):
    pools = {
        "a100": {"machine": machine, "zone": zones[1]},
        "steady": {"machine": machine, "zone": zones[0], "spot": False},
    }
    return more | {
        "name": "lab",
        "wheel": str(wheel),
        "network": NETWORK,
        "zones": zones,
        "pools": pools,
        "voters": {"torch_build": ""},
        "settings": {"node_timeout_ms": "30000", "election_timeout_ms": "1500"},
        "api_names": ["train.example"],
    }


@contextlib.contextmanager
def _moto():
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    url = "http://{}:{}".format(*server.get_host_and_port())
    try:
        yield url
    finally:
        _send(server.get_host_and_port()[1], "POST", "/moto-api/reset")  # it outlives the server
        server.stop()


def _send(port, *request):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as moto:
        moto.request(*request)
        response = moto.getresponse()
        return response.status, response.read()


class Proxy:
    """Refuses all but S3 Control, for which AWS's SDK puts an account's id before moto's address."""

    def __init__(self):
        self.refused = []

    def __call__(self, request):
        url = urlsplit(request.path)
        if url.hostname != f"{DEFAULT_ACCOUNT_ID}.127.0.0.1":
            self.refused.append(request.path)
            return 403, ""
        headers = {k: v for k, v in request.headers.items() if k != "Host"}
        return _send(url.port, request.method, url.path, request.body, headers)


@contextlib.contextmanager
def aws(directory, wheel, proxy):
    with _moto() as moto, serving(service := Aws(moto)) as service.url:
        zones = [f"{REGION}{letter}" for letter in "abc"]
        endpoints = {"metadata": service.url, "ec2": moto, "s3": service.url}
        variables = _variables(wheel, zones, "p4d.24xlarge", region=REGION, endpoints=endpoints)
        found = service.ec2.describe_images(Owners=["amazon"])["Images"][0]
        for machine in (variables["voters"], *variables["pools"].values()):
            machine["image"] = {"owner": found["OwnerId"], "name": found["Name"]}
        terraform = Terraform(directory, "aws", proxy, variables, AWS_ENDPOINT_URL=moto)
        terraform.run("apply", "-auto-approve", "-parallelism=30")
        state = terraform.state()
        scripts = {
            one["tags"]["Name"]: service.script_of({"InstanceId": one["id"]})
            for one in state.all("aws_instance")
        }
        yield Cloud("aws", terraform, state, service, scripts, zones, [service.url, moto])


@contextlib.contextmanager
def gcp(directory, wheel, proxy):
    with serving(service := STAND_INS["gcp"]()) as service.url:
        zones = [f"europe-west4-{letter}" for letter in "abc"]
        variables = _variables(wheel, zones, "a2-highgpu-8g", region="europe-west4")
        variables["project"] = "research"
        variables["endpoints"] = dict.fromkeys(("metadata", "compute", "storage"), service.url)
        variables["pools"]["steady"] |= {
            "machine": "n1-standard-8",
            "gpus": {"type": "nvidia-tesla-t4", "count": 2},
        }
        terraform = Terraform(directory, "gcp", proxy, variables)
        state = terraform.mocked(HERE / "gcp.tftest.hcl")
        for one in state.all("google_storage_bucket_object"):
            content = (
                Path(terraform.folder, one["source"]).read_bytes()
                if one.get("source")
                else one["content"]
            )
            service.objects[one["name"]] = content
        scripts = {
            one["name"]: one["metadata"]["startup-script"]
            for one in state.all("google_compute_instance")
        }
        yield Cloud("gcp", terraform, state, service, scripts, zones, [service.url])


@contextlib.contextmanager
def azure(directory, wheel, proxy):
    with serving(service := STAND_INS["azure"]()) as service.url:
        key = ed25519.Ed25519PrivateKey.generate().public_key()
        variables = _variables(
            wheel,
            ["1", "2", "3"],
            "Standard_ND96asr_v4",
            region="westeurope",
            subscription="00000000-0000-0000-0000-000000000000",
            ssh_public_key=key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode(),
            endpoints=dict.fromkeys(("metadata", "management", "setup"), service.url),
        )
        terraform = Terraform(directory, "azure", proxy, variables)
        state = terraform.mocked(HERE / "azure.tftest.hcl")
        for one in state.all("azurerm_storage_blob"):
            content = (
                Path(terraform.folder, one["source"]).read_bytes()
                if one.get("source")
                else one["source_content"]
            )
            service.objects[f"{one['storage_container_name']}/{one['name']}"] = content
        scripts = {
            one["name"]: base64.b64decode(one["custom_data"]).decode()
            for one in state.all("azurerm_linux_virtual_machine")
        }
        zones = [f"westeurope-{number}" for number in "123"]
        yield Cloud("azure", terraform, state, service, scripts, zones, [service.url])
