"""The S3 server and proxy of checkpoints; each test has a prefix of its own."""

from tests.runtime.checkpoint.conftest import aws, one_proxy, proxy, s3_server

__all__ = ["aws", "one_proxy", "proxy", "s3_server"]
