"""The module that all clouds share refuses wrong variables, and changes that would lose the log."""

import pytest

from tests.deployments.clouds.terraform import NETWORK, Terraform
from tests.node.notices.stand_in import serving

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def terraform(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cluster")
    (wheel := folder / "distroml-0.6.0-py3-none-any.whl").write_text("a wheel")
    variables = {
        "cloud": "gcp",
        "name": "lab",
        "wheel": str(wheel),
        "network": NETWORK,
        "zones": ["a", "b", "c"],
        "voter_torch_build": "",
        "pools": {},
        "settings": {},
        "extras": [],
        "api_names": [],
        "metadata": "http://127.0.0.1:1",
        "functions": {"voter": "", "host": ""},
        "environment": {"voter": {}, "host": {}},
        "provider_settings": {},
        "fixed": {"region": "west"},
    }
    with serving(lambda _: (403, "")) as proxy:
        made = Terraform(folder, "cluster", proxy, variables)
        # As a root module, it would have to mark all that contains a key.
        outputs = made.folder / "outputs.tf"
        outputs.write_text(outputs.read_text().replace('"texts" {', '"texts" {\nsensitive = true'))
        made.run("apply", "-auto-approve")
        yield made


def test_wrong_variables_are_named(terraform):
    said = terraform.run(
        "plan",
        code=1,
        name="Lab",
        wheel="dist/distroml-0.6.0-py3-none-any.whl",
        network="10.40.0.1/16",
        zones=["a", "a", "b"],
        settings={"insecure": "true"},
    )
    for expected in ("name must", "wheel must", "network must", "zones must", "settings cannot"):
        assert expected in said
    said = terraform.run("plan", code=1, pools={"A100": {"zone": "d", "torch_build": ""}})
    assert "name of each of pools" in said
    assert "zone of each of pools" in said


@pytest.mark.parametrize(
    "change", [{"name": "other"}, {"zones": ["b", "a", "c"]}, {"fixed": {"region": "east"}}]
)
def test_a_change_that_would_replace_all_voters_is_refused(terraform, change):
    assert "would replace all voters" in terraform.run("plan", code=1, **change)


def test_a_second_apply_changes_nothing(terraform):
    terraform.run("plan", "-detailed-exitcode")
