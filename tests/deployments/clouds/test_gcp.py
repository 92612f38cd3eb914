"""The real provider of Terraform checks each value, and creates nothing."""

import pytest

from tests.deployments.clouds.scenarios import *  # noqa: F403

pytestmark = pytest.mark.timeout(900)

CLOUD = "gcp"


def test_nothing_in_the_bucket_is_deleted(cloud):
    bucket = cloud.state.one("google_storage_bucket", "checkpoints")
    assert not bucket.get("force_destroy")
    actions = {one["action"][0]["type"] for one in bucket["lifecycle_rule"]}
    assert actions == {"AbortIncompleteMultipartUpload", "SetStorageClass"}


def test_a_host_may_save_but_gets_no_secret_of_the_voters(cloud):
    host = "serviceAccount:lab-host@research.iam.gserviceaccount.com"
    grants = cloud.state.all("google_storage_bucket_iam_member")
    own = {
        (one["bucket"].split("-")[1], one["role"]): one for one in grants if one["member"] == host
    }
    assert set(own) == {
        ("checkpoints", "roles/storage.objectUser"),
        ("checkpoints", "roles/storage.legacyBucketReader"),
        ("setup", "roles/storage.objectViewer"),
    }
    (condition,) = own["setup", "roles/storage.objectViewer"]["condition"]
    assert condition["expression"].endswith("/objects/hosts/')")
    assert host not in {one["member"] for one in cloud.state.all("google_project_iam_member")}
    assert not cloud.state.all("google_service_account_key")


def test_machines_are_private_and_hosts_are_spot(cloud):
    voters = cloud.state.all("google_compute_instance")
    spot, steady = templates = cloud.state.all("google_compute_instance_template")
    assert sorted(one["zone"] for one in voters) == cloud.zones
    assert not any(one["network_interface"][0]["access_config"] for one in voters + templates)
    assert spot["scheduling"][0]["provisioning_model"] == "SPOT"
    assert spot["scheduling"][0]["instance_termination_action"] == "DELETE"
    assert steady["scheduling"][0]["provisioning_model"] == "STANDARD"
    assert steady["guest_accelerator"] == [{"type": "nvidia-tesla-t4", "count": 2}]
