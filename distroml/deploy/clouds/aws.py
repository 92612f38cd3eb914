"""Creates, lists and terminates a pool's EC2 instances, using its launch template."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, Final

from msgspec import Struct

from distroml.deploy.clouds.calls import (
    CLUSTER_TAG,
    POOL_TAG,
    CloudHost,
    CloudRequestFailed,
    host_in,
    refusal,
    tags_of,
)
from distroml.errors import ConfigError
from distroml.model.nodes.provider_calls import HostAnswer

_LIVING: Final = ["pending", "running", "stopping", "stopped"]
_SHORTAGES: Final = {
    "InstanceLimitExceeded",
    "InsufficientCapacity",
    "InsufficientFreeAddressesInSubnet",
    "InsufficientInstanceCapacity",
    "MaxSpotInstanceCountExceeded",
    "SpotMaxPriceTooLow",
    "UnfulfillableCapacity",
    "VcpuLimitExceeded",
    "VolumeLimitExceeded",
}
_RETRYABLE_CODES: Final = {"AuthFailure", "RequestExpired", "RequestLimitExceeded"}


class AwsSettings(Struct, frozen=True, tag_field="cloud", tag="aws"):
    cluster_id: str
    region: str
    bucket: str
    ec2_endpoint: str = ""
    s3_endpoint: str = ""


class _Refused(CloudRequestFailed):
    """AWS rejected a request, so it certainly had no effect."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.code, self.message = code, message


class Aws:
    """The ``Cloud`` implementation for EC2.

    It uses botocore's default credentials, normally those of the instance's role.
    """

    def __init__(self, settings: AwsSettings, pool: str) -> None:
        self._settings, self._pool = settings, pool
        with _errors():
            self._ec2 = self._client("ec2", settings.ec2_endpoint)

    def read(self, key: str) -> bytes:
        with _errors():
            s3 = self._client("s3", self._settings.s3_endpoint)
            return bytes(s3.get_object(Bucket=self._settings.bucket, Key=key)["Body"].read())

    def hosts(self) -> list[CloudHost]:
        cluster_id = self._settings.cluster_id
        filters = [
            {"Name": f"tag:{CLUSTER_TAG}", "Values": [cluster_id]},
            {"Name": f"tag:{POOL_TAG}", "Values": [self._pool]},
            {"Name": "instance-state-name", "Values": _LIVING},
        ]
        with _errors():
            pages = self._ec2.get_paginator("describe_instances").paginate(
                Filters=filters, PaginationConfig={"PageSize": 1000}
            )
            instances = list(pages.search("Reservations[].Instances[]"))
        return [
            CloudHost(name, instance["InstanceId"])
            for instance in instances
            if (
                name := host_in(
                    {t["Key"]: t["Value"] for t in instance["Tags"]}, cluster_id, self._pool
                )
            )
        ]

    def create(self, name: str, machine: dict[str, Any], script: str) -> HostAnswer:
        cluster_id = self._settings.cluster_id
        tags = tags_of(cluster_id, self._pool, name) | {"Name": f"{cluster_id}-host-{name}"}
        tag_list = [{"Key": key, "Value": value} for key, value in tags.items()]
        try:
            with _errors():
                (instance,) = self._ec2.run_instances(
                    # New instances are not listed immediately, so this token prevents duplicates. Its scope is one
                    # zone, which suffices because a pool has only one.
                    ClientToken=f"{cluster_id}-{name}",
                    LaunchTemplate={"LaunchTemplateId": machine["template"]},
                    MinCount=1,
                    MaxCount=1,
                    UserData=script,
                    TagSpecifications=[
                        {"ResourceType": kind, "Tags": tag_list} for kind in ("instance", "volume")
                    ],
                )["Instances"]
        except _Refused as refused:
            if refused.code == "IdempotentParameterMismatch":  # exists with other variables
                return HostAnswer(name=name, state="exists")
            return refusal(
                name, refused.code, refused.message, is_shortage=refused.code in _SHORTAGES
            )
        if instance["State"]["Name"] not in _LIVING:
            return refusal(name, instance["InstanceId"], "it was started, and has ended since")
        return HostAnswer(name=name, state="exists", id=instance["InstanceId"])

    def terminate(self, host: CloudHost) -> HostAnswer:
        try:
            with _errors():
                self._ec2.terminate_instances(InstanceIds=[host.id])
        except _Refused as refused:
            # The instance was just listed, so "not found" is only EC2's eventual consistency.
            if refused.code == "InvalidInstanceID.NotFound":
                raise
            return refusal(host.name, refused.code, refused.message)
        return HostAnswer(name=host.name, state="gone")

    def _client(self, service: str, endpoint: str) -> Any:
        from botocore.config import Config
        from botocore.session import Session

        config = Config(
            connect_timeout=5,
            read_timeout=15,
            max_pool_connections=32,
            retries={"mode": "standard", "total_max_attempts": 2},
        )
        return Session().create_client(
            service, self._settings.region, endpoint_url=endpoint or None, config=config
        )


@contextlib.contextmanager
def _errors() -> Iterator[None]:
    """Translate botocore errors to ``_Refused`` if they are definitive, else to ``CloudRequestFailed``."""
    try:
        from botocore.exceptions import BotoCoreError, ClientError
    except ImportError:
        raise ConfigError(
            "AWS needs botocore on each voter: pip install '.[s3]' in DistroML's repository."
        ) from None
    try:
        yield
    except ClientError as error:
        code, message = (error.response["Error"].get(key, "") for key in ("Code", "Message"))
        status = error.response["ResponseMetadata"]["HTTPStatusCode"]
        # EC2 reports capacity shortages with a 5xx status.
        if code in _SHORTAGES or (status // 100 == 4 and code not in _RETRYABLE_CODES):
            raise _Refused(code, message) from None
        raise CloudRequestFailed(str(error)) from None
    except BotoCoreError as error:
        raise CloudRequestFailed(str(error)) from None
