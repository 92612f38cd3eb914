"""Submits, finds and cancels the DistroML job of a TrainingJob.

A job is submitted with its namespace's token, so DistroML enforces that namespace's permissions. The operator's own
token only reads and cancels jobs tagged with the resource's uid. This keeps working after the namespace's token has
expired or been deleted.
"""

from __future__ import annotations

import base64
import contextlib
from typing import Final

from distroml.client.calls.base import job_path
from distroml.client.transport.target import token_in
from distroml.deploy.kubernetes.clients import Cluster, Kubernetes
from distroml.deploy.kubernetes.status import UID_TAG, Document, owns, submission
from distroml.errors import Conflict, NotFound, Unauthorized

SECRET: Final = "distroml-token"


class Jobs:
    """Idempotent operations on the DistroML jobs behind TrainingJob resources.

    Each method may be interrupted at any point and called again.
    """

    def __init__(self, kubernetes: Kubernetes, cluster: Cluster) -> None:
        self._kubernetes, self._cluster = kubernetes, cluster

    async def ensure(self, resource: Document) -> Document:
        """Return the resource's job, submitting it first if the resource never had one."""
        job_id = resource.get("status", {}).get("jobId")
        if job_id is None:
            return await self._submit(resource)
        if job := await self._owned(resource, job_id):
            return job
        raise NotFound(f"Job {job_id} was removed from DistroML. It is not submitted again.")

    async def cancel(self, resource: Document) -> None:
        """Cancel the resource's job, even if the resource's status does not record its id yet."""
        job_id = resource.get("status", {}).get("jobId")
        job = await (self._owned(resource, job_id) if job_id else _tagged(self._cluster, resource))
        if job and not job["finished_at"]:
            with contextlib.suppress(Conflict, NotFound):  # it has ended meanwhile
                await self._cluster.cancel(job["job_id"])

    async def _owned(self, resource: Document, job_id: str) -> Document | None:
        try:
            job = await self._cluster.read(job_path(job_id))
        except NotFound:
            return None
        return job if owns(resource, job) else None

    async def _submit(self, resource: Document) -> Document:
        namespace, uid = resource["metadata"]["namespace"], resource["metadata"]["uid"]
        try:
            async with Cluster(token=await self._token(namespace)) as member:
                # The idempotency key covers a request that is still in flight. The tag covers all other cases, because
                # keys are eventually evicted and belong to one token.
                existing_job = await _tagged(member, resource)
                return existing_job or await member.submit(submission(resource), key=uid)
        except Unauthorized:
            raise Unauthorized(
                f"Namespace {namespace} has no valid token. Put one with the role 'submit' in its "
                f"project into the Secret {SECRET}, under the key 'token'."
            ) from None

    async def _token(self, namespace: str) -> str:
        """Read the namespace's API token from its Secret.

        Return "" if there is no Secret, which suffices for a cluster without accounts.
        """
        try:
            secret = await self._kubernetes.get(f"/api/v1/namespaces/{namespace}/secrets/{SECRET}")
        except NotFound:
            return ""
        raw = base64.b64decode(secret.get("data", {}).get("token", ""))
        return token_in(raw, f"the key 'token' of the Secret {SECRET}")


async def _tagged(cluster: Cluster, resource: Document) -> Document | None:
    """Return the oldest job tagged with the resource's uid. Later jobs merely copied its spec."""
    page = await cluster.read("/api/jobs", tag=f"{UID_TAG}={resource['metadata']['uid']}")
    return next((job for job in reversed(page["jobs"]) if owns(resource, job)), None)
