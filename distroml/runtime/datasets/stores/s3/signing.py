"""Determines the endpoint and credentials for S3 range requests, in cases that need no botocore client."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import quote

from distroml.runtime.storage.stores.s3.client import DEFAULT_REGION, Place

_USUAL_REGION = re.compile(r"(us|eu|ap|sa|ca|me|af|il|mx)-[a-z]+-\d+")
_HOST_LABEL = re.compile(r"[a-z0-9][a-z0-9-]{1,61}[a-z0-9]")
_CHANGE_THE_HOST = ("AWS_USE_FIPS_ENDPOINT", "AWS_USE_DUALSTACK_ENDPOINT")


class Keys(NamedTuple):
    """Credentials, as botocore's signer reads them."""

    access_key: str
    secret_key: str
    token: str | None

    def __repr__(self) -> str:
        return "Keys(...)"


class Signing(NamedTuple):
    """The endpoint, region and credentials for an S3 request."""

    endpoint: str
    region: str
    keys: Keys | None
    """The credentials, or None for unsigned requests."""


def of_environment(place: Place, environ: Mapping[str, str], *, has_config: bool) -> Signing | None:
    """Derive the endpoint and credentials from environment variables, or return None if they are not enough.

    Args:
        has_config: whether an AWS config file exists, which may set another endpoint.
    """
    access, secret = environ.get("AWS_ACCESS_KEY_ID"), environ.get("AWS_SECRET_ACCESS_KEY")
    token = environ.get("AWS_SECURITY_TOKEN") or environ.get("AWS_SESSION_TOKEN")
    if place.is_anonymous:
        keys = None
    elif access and secret and not (place.profile or place.credentials_file):
        keys = Keys(access, secret, token or None)
    else:
        return None
    endpoint, region = place.endpoint, place.region or DEFAULT_REGION
    if not endpoint:
        is_special = has_config or any(map(environ.get, _CHANGE_THE_HOST))
        if is_special or not _USUAL_REGION.fullmatch(region):
            return None
        endpoint = f"https://s3.{region}.amazonaws.com"
    return Signing(endpoint, region, keys)


def url_of(endpoint: str, place: Place, bucket: str, key: str) -> str:
    """Return an object's URL: by default virtual-hosted style for AWS, and path style for other servers."""
    in_host = place.path_style == "false" or not (place.path_style or place.endpoint)
    base, path = endpoint.rstrip("/"), quote(key, safe="/~")
    if in_host and _HOST_LABEL.fullmatch(bucket):
        return f"{base.replace('://', f'://{bucket}.', 1)}/{path}"
    return f"{base}/{bucket}/{path}"
