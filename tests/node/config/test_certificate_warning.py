"""A node says when clients would refuse its certificate at its own URL."""

import pytest

from distroml.node.config.api_security import certificate_warning
from distroml.security.bootstrap import bootstrap
from distroml.security.server_certificate import ServerCertificate


@pytest.mark.parametrize(
    ("host", "warned"), [("GPU-a", False), ("[::1]", False), ("gpu-b", True), ("10.0.0.1", True)]
)
def test_only_a_host_that_it_lacks_is_warned_of(tmp_path, host, warned):
    files = bootstrap(tmp_path, {"a": ["gpu-a", "::1"]}).nodes["a"]
    certificate = ServerCertificate(files.certificate, files.private_key)
    assert bool(certificate_warning(certificate, f"https://{host}:8101")) == warned
