"""What a specification and ``--track`` may say about trackers."""

import pytest

from distroml.cli.commands.tracking import tracking_fields
from distroml.errors import InvalidRequest, InvalidSpec
from distroml.spec import convert_spec

URL = "https://tracker.example"


@pytest.mark.parametrize(
    ("fields", "wrong"),
    [
        ("https://ci:s3cret@tracker.example", "mlflow"),
        ({"url": "https://ci:s3cret@tracker.example"}, "mlflow.url"),
        ({"url": f"{URL}?token=s3cret"}, "mlflow.url"),
        ({"url": "sqlite:///mlflow.db"}, "mlflow.url"),
        ({"url": "http://[:5000"}, "mlflow.url"),
        ({"url": URL, "username": "ci"}, "mlflow.secret"),
        ({"url": URL, "secret": "../TOKEN"}, "mlflow.secret"),
        ({"url": URL, "password": "s3cret"}, "mlflow.password"),
        ({"project": "vision", "secret": "s3cret"}, "wandb.secret"),
        ({"project": "team/vision"}, "wandb.project"),
        ({"directory": "runs"}, "tensorboard.directory"),
        ({"directory": "/runs/../other"}, "tensorboard.directory"),
    ],
)
def test_an_error_names_the_field_and_repeats_no_credential(fields, wrong):
    with pytest.raises(InvalidSpec) as caught:
        convert_spec({"tracking": {wrong.partition(".")[0]: fields}})
    assert caught.value.field == f"tracking.{wrong}"
    assert "s3cret" not in caught.value.detail


def test_the_option_becomes_fields(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert tracking_fields([f"mlflow={URL}", "wandb=team/vision", "tensorboard=runs"]) == {
        "tracking.mlflow.url": URL,
        "tracking.wandb.entity": "team",
        "tracking.wandb.project": "vision",
        "tracking.tensorboard.directory": str(tmp_path / "runs"),
    }


@pytest.mark.parametrize("given", ["mlflow", "aim=x", "tensorboard=s3://runs", "wandb=a wandb=b"])
def test_a_wrong_option_is_refused(given):
    with pytest.raises(InvalidRequest, match="--track"):
        tracking_fields(given.split())
