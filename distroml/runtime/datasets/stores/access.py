"""Advice for when a bucket denies access, since its response does not show if it is public or requester-pays."""

from __future__ import annotations

from distroml.spec.store_urls import ANONYMOUS, REQUESTER_PAYS, StoreUrl

_PAYING = {"s3": "requester_pays=true", "gs": "requester_pays=PROJECT"}


def advice(url: StoreUrl, *, has_credentials: bool = True) -> str:
    paying = _PAYING.get(url.scheme)
    if ANONYMOUS in url.options:
        instead = f", or write {paying} instead if its readers pay" if paying else ""
        return (
            "With anonymous=true everybody must be allowed to list and to read it. Leave that out to use the node's "
            f"credentials{instead}."
        )
    if REQUESTER_PAYS in url.options and not has_credentials:
        return "A requester who pays needs credentials, and none were found."
    if REQUESTER_PAYS in url.options and url.scheme == "gs":
        project = url.options[REQUESTER_PAYS]
        return f"The credentials also need serviceusage.services.use in the project {project}."
    if REQUESTER_PAYS in url.options:
        return "The bucket's owner must allow that too, even if you pay."
    if not has_credentials and url.scheme == "gs":
        return (
            "No credentials were found: give the nodes GOOGLE_APPLICATION_CREDENTIALS in their environment. If its "
            f"readers pay, also add the option {paying} to the URL."
        )
    pays = f"; if its readers pay, {paying}" if paying and has_credentials else ""
    return f"If it is public, add the option anonymous=true to the URL{pays}."
