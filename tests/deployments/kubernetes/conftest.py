import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.deployments.kubernetes.api_server import real_server
from tests.deployments.kubernetes.small_server import small_server


@pytest.fixture(scope="package")
def api(tmp_path_factory):
    """The program that KUBE_APISERVER names, else that of ``make deploy-tools``, else a small stand-in."""
    directory = tmp_path_factory.mktemp("kubernetes")
    named = os.environ.get(
        "KUBE_APISERVER", shutil.which(Path(sys.prefix, "kubernetes/bin/kube-apiserver"))
    )
    with real_server(directory, Path(named)) if named else small_server(directory) as server:
        yield server


@pytest.fixture
def real_api(api):
    return api if api.programs else pytest.skip("KUBE_APISERVER names no kube-apiserver")
