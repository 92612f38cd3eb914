from tests.runtime.storage.stores.conftest import aws, one_proxy, proxy, s3_server, small_parts

__all__ = ["aws", "one_proxy", "proxy", "s3_server", "small_parts"]
