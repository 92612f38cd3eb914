"""Classification of S3 errors as retryable or permanent, with advice for the user.

Known errors are reported by their code and DistroML's own advice, because the server controls the text of library
errors.
"""

from __future__ import annotations

import time

from distroml.runtime.storage.stores.objects import Failure, Kind
from distroml.runtime.storage.stores.redaction import redacted
from distroml.runtime.storage.stores.retrying import NAME_PAUSE_S, asked_wait_s


class Incomplete(Exception):
    """Fewer bytes arrived than were announced, or they differ from those stored."""


NEEDS = (
    "they need s3:GetObject, s3:PutObject, s3:DeleteObject, s3:ListBucket, s3:AbortMultipartUpload and "
    "s3:ListBucketMultipartUploads for it"
)
_REGION = "the bucket is in another region: name it in the URL (?region=…) or with --s3-region"
RENEW = "the credentials have expired: renew those that this node has"

_BY_CODE: dict[str, tuple[Kind, str]] = {
    "NoSuchKey": (Kind.MISSING, "there is no such object"),
    "404": (Kind.MISSING, "there is no such object"),
    "NoSuchUpload": (Kind.NO_UPLOAD, "its upload was aborted meanwhile"),
    "InvalidRange": (Kind.UNSATISFIABLE, "the range starts past the end"),
    "416": (Kind.UNSATISFIABLE, "the range starts past the end"),
    "PreconditionFailed": (Kind.TAKEN, "the name is taken"),
    "412": (Kind.TAKEN, "the name is taken"),
    "ConditionalRequestConflict": (Kind.CONFLICT, "another writer is writing the same key"),
    "409": (Kind.CONFLICT, "another writer is writing the same key"),
    "OperationAborted": (Kind.CONFLICT, "another writer is writing the same key"),
    "BadDigest": (Kind.TRANSIENT, "the data was corrupted in transit"),
    "XAmzContentChecksumMismatch": (Kind.TRANSIENT, "the data was corrupted in transit"),
    "IncompleteBody": (Kind.TRANSIENT, "the data was truncated in transit"),
    "RequestTimeout": (Kind.TRANSIENT, "the upload was too slow"),
    "SlowDown": (Kind.TRANSIENT, "it is throttling requests"),
    "Throttling": (Kind.TRANSIENT, "it is throttling requests"),
    "InternalError": (Kind.TRANSIENT, "it failed"),
    "NoSuchBucket": (
        Kind.REFUSED,
        "the bucket does not exist there: create it, or correct the URL of the store",
    ),
    "KeyTooLongError": (
        Kind.REFUSED,
        "the names of its files are too long there: shorten the prefix in the URL",
    ),
    "InvalidBucketName": (Kind.REFUSED, "the bucket's name is not allowed: correct the URL"),
    "InvalidAccessKeyId": (
        Kind.CREDENTIALS,
        "the access key is not known there: give this node the credentials of this endpoint",
    ),
    "SignatureDoesNotMatch": (
        Kind.CREDENTIALS,
        "the secret key does not belong to the access key: correct this node's credentials",
    ),
    "ExpiredToken": (Kind.CREDENTIALS, RENEW),
    "TokenRefreshRequired": (Kind.CREDENTIALS, RENEW),
    "InvalidToken": (Kind.CREDENTIALS, "the session token is not valid there: renew this node's"),
    "AccessDenied": (Kind.CREDENTIALS, f"this node's credentials do not allow it: {NEEDS}"),
    "403": (
        Kind.CREDENTIALS,
        f"this node's credentials are not accepted or do not allow it: {NEEDS}",
    ),
    "AllAccessDisabled": (Kind.REFUSED, "the bucket is disabled"),
    "RequestTimeTooSkewed": (Kind.REFUSED, "the clock of this node is wrong: set it"),
    "PermanentRedirect": (Kind.REFUSED, _REGION),
    "AuthorizationHeaderMalformed": (Kind.REFUSED, _REGION),
    "IllegalLocationConstraintException": (Kind.REFUSED, _REGION),
    "301": (Kind.REFUSED, _REGION),
    "307": (Kind.TRANSIENT, "the bucket is being moved"),
    "NotImplemented": (
        Kind.REFUSED,
        "it does not support this request; writes with If-None-Match and checksums are needed "
        "(AWS, or a current MinIO or Ceph)",
    ),
    "501": (Kind.REFUSED, "it does not support this request; writes with If-None-Match are needed"),
    "QuotaExceeded": (Kind.TRANSIENT, "it is out of space: free some, or raise the quota"),
    "XMinioStorageFull": (Kind.TRANSIENT, "it is out of space: free some, or raise the quota"),
}
NO_CREDENTIALS = (
    "this node has no usable credentials: give it some with --s3-credentials-file, --s3-profile, or "
    "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY in its environment"
)
_BY_CLASS: dict[str, tuple[Kind, str]] = {
    "NoCredentialsError": (Kind.CREDENTIALS, NO_CREDENTIALS),
    "PartialCredentialsError": (Kind.CREDENTIALS, NO_CREDENTIALS),
    "CredentialRetrievalError": (Kind.CREDENTIALS, NO_CREDENTIALS),
    "TokenRetrievalError": (Kind.CREDENTIALS, NO_CREDENTIALS),
    "SSOTokenLoadError": (Kind.CREDENTIALS, NO_CREDENTIALS),
    "UnauthorizedSSOTokenError": (Kind.CREDENTIALS, RENEW),
    "ProfileNotFound": (
        Kind.CREDENTIALS,
        "the profile of --s3-profile or AWS_PROFILE does not exist",
    ),
    "ConfigParseError": (Kind.REFUSED, "the AWS config file cannot be read"),
    "ConfigNotFound": (Kind.REFUSED, "the AWS config file does not exist"),
    "ParamValidationError": (Kind.REFUSED, "the bucket's name is not allowed: correct the URL"),
    "SSLError": (
        Kind.REFUSED,
        "its certificate is not trusted: AWS_CA_BUNDLE can name the certificate authority",
    ),
    "EndpointConnectionError": (Kind.TRANSIENT, "it is unreachable"),
    "ConnectTimeoutError": (Kind.TRANSIENT, "it is unreachable"),
    "ReadTimeoutError": (Kind.TRANSIENT, "it does not respond in time"),
    "AioReadTimeoutError": (Kind.TRANSIENT, "it does not respond in time"),
    "TimeoutError": (Kind.TRANSIENT, "it is too slow"),
    "ConnectionClosedError": (Kind.TRANSIENT, "it closed the connection"),
    "ResponseStreamingError": (Kind.TRANSIENT, "it closed the connection"),
    "IncompleteReadError": (Kind.TRANSIENT, "its response was truncated"),
    "ClientPayloadError": (Kind.TRANSIENT, "its response was truncated"),
    "HTTPClientError": (Kind.TRANSIENT, "the connection failed"),
    "ResponseParserError": (Kind.TRANSIENT, "its response is not valid S3"),
}


def classify(error: Exception) -> Failure:
    """Classify a request's exception."""
    response = getattr(error, "response", None)
    if isinstance(response, dict) and isinstance(response.get("Error"), dict):
        return _of_response(response)
    if isinstance(error, Incomplete):
        return Failure(Kind.TRANSIENT, str(error))
    for known in type(error).__mro__:
        if known.__name__ in _BY_CLASS:
            return Failure(*_BY_CLASS[known.__name__])
    if isinstance(error, OSError) or type(error).__module__.startswith("aiohttp"):
        return Failure(Kind.TRANSIENT, "the connection failed")
    return Failure(Kind.REFUSED, f"{type(error).__name__}: {redacted(str(error))}")


def _of_response(response: dict[str, object]) -> Failure:
    """Classify an error response from the server."""
    error, meta = response["Error"], response.get("ResponseMetadata")
    assert isinstance(error, dict)
    meta = meta if isinstance(meta, dict) else {}
    code, status = str(error.get("Code", "")), meta.get("HTTPStatusCode")
    headers = meta.get("HTTPHeaders")
    retry_after = headers.get("retry-after", "") if isinstance(headers, dict) else ""
    wait_s = (
        asked_wait_s(str(retry_after), time.time())
        if retry_after
        else NAME_PAUSE_S * (status == 429)
    )
    for key in (code, str(status)):
        if key in _BY_CODE:
            kind, detail = _BY_CODE[key]
            return Failure(kind, f"{detail} ({_named(code, status)})", wait_s)
    if status == 429 or (isinstance(status, int) and status >= 500):
        return Failure(Kind.TRANSIENT, f"it failed ({_named(code, status)})", wait_s)
    message = redacted(str(error.get("Message", "")))
    return Failure(Kind.REFUSED, f"it refused ({_named(code, status)}): {message}", wait_s)


def _named(code: str, status: object) -> str:
    code = redacted(code)[:64]
    return f"HTTP {status}" if code in ("", str(status)) else f"{code}, HTTP {status}"
