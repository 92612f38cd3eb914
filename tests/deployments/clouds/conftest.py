import contextlib
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.deploy.clouds.stand_ins import DUMMY_CREDENTIALS
from tests.deployments.clouds import clouds
from tests.deployments.tools import ROOT
from tests.node.notices.stand_in import serving

pytest.register_assert_rewrite(f"{__package__}.scenarios")


@pytest.fixture(scope="package")
def wheel(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    options = ["--quiet", "--no-deps", "--no-index", "--no-build-isolation", "-w", folder]
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
    subprocess.run([*pip, "wheel", *options, ROOT], check=True, timeout=300)
    return next(folder.glob("*.whl"))


@pytest.fixture(scope="package")
def applied(request, wheel, tmp_path_factory):
    """Gives a cloud by its name. Terraform must not have tried to leave this machine.

    AWS begins at once, in the background: its provider mostly waits, a minute for the lifecycle alone.
    """
    guard = clouds.Proxy()
    with contextlib.ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for variable in [one for one in os.environ if one.startswith("AWS_")]:
            patch.delenv(variable)
        for variable, value in (DUMMY_CREDENTIALS | {"no_proxy": "127.0.0.1"}).items():
            patch.setenv(variable, value)
        proxy = stack.enter_context(serving(guard))

        def apply(name):
            making = getattr(clouds, name)(tmp_path_factory.mktemp(name), wheel, proxy)
            return stack.enter_context(making)

        wanted = {getattr(item.module, "CLOUD", None) for item in request.session.items}
        with ThreadPoolExecutor(1) as background:
            aws = background.submit(apply, "aws") if "aws" in wanted else None
            yield lambda name: aws.result() if name == "aws" else apply(name)
    assert not guard.refused


@pytest.fixture(scope="module")
def cloud(request, applied):
    return applied(request.module.CLOUD)
