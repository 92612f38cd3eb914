"""Searches shared stores for jobs that were submitted after the state being restored.

Other clusters may use the same stores, so only jobs with an ``OwnerRecord`` under this cluster's uid are included. The
search is blocking and read-only.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from functools import partial

from distroml.common.decoders import decode_json
from distroml.common.text.quantities import first_of
from distroml.consensus.audit import REMOVED
from distroml.consensus.state import ClusterState
from distroml.errors import UNDECODABLE, ConfigError, DistroMLError, InvalidSpec
from distroml.model import Job, JobStatus
from distroml.model.backups import owners_directory
from distroml.node.disaster_recovery.later_saves import with_stored_files
from distroml.node.disaster_recovery.save_records import OwnerRecord
from distroml.runtime.storage.concurrently import for_each
from distroml.runtime.storage.stores.interface import MissingFile
from distroml.runtime.storage.stores.opening import Stores
from distroml.spec import Checkpointing, JobSpec
from distroml.spec.store_urls import LOCAL, parse_store

MAX_RECORD_BYTES = 4096
MAX_NAMED = 20

_JOB_ID = re.compile(r"job-[0-9a-z-]{1,59}")
_log = logging.getLogger("distroml.node")


def named_stores(setting: str, state: ClusterState, stores: Stores) -> list[str]:
    """Parse ``--restore-stores`` into a list of store URLs.

    Raise ConfigError if a store cannot be read, because the search is never repeated.
    """
    urls = [url.strip() for url in setting.split(",") if url.strip()]
    for url in urls:
        try:
            parse_store(url, "restore_stores")
            stores.of(url).list(owners_directory(state.uid).rstrip("/"))
        except DistroMLError as error:
            raise ConfigError(
                f"{error.detail} Correct --restore-stores, or leave that store out.",
                field="restore_stores",
            ) from None
    return urls


def later_jobs(state: ClusterState, stores: Stores, named: Sequence[str] = ()) -> list[Job]:
    """Find the jobs that were submitted after ``state``, in its stores and in the ``named`` ones.

    The returned jobs are stubs with just enough information to locate their files.
    """
    if not state.uid:
        if named:
            _log.warning(
                "This cluster had not begun to record its jobs in stores, so no later job is found."
            )
        return []
    urls = {job.spec.checkpointing.store for job in state.jobs.values()}
    urls |= {leftover.store for leftover in state.leftovers.values()}
    urls |= {url for project in state.projects.values() for url in project.stores}
    urls = set(filter(_may_hold_jobs, urls | set(named)))
    by_store = for_each(partial(_jobs_in, state, stores), sorted(urls))
    # Two URLs may name the same store.
    by_id = {job.job_id: job for jobs in by_store for job in jobs}
    recovered_jobs = with_stored_files(list(by_id.values()), state, stores)
    if recovered_jobs:
        _log.warning(
            "The files of later jobs are now listed by 'distroml checkpoint leftovers': %s",
            first_of([job.job_id for job in recovered_jobs], MAX_NAMED),
        )
    return recovered_jobs


def _may_hold_jobs(url: str) -> bool:
    try:
        parse_store(url, "store")
    except InvalidSpec:  # a project's store for datasets alone
        return False
    return url != LOCAL


def _jobs_in(state: ClusterState, stores: Stores, url: str) -> list[Job]:
    directory = owners_directory(state.uid)
    try:
        names = {path.removeprefix(f"{directory}/") for path in stores.of(url).list(directory)}
        unknown = [
            name
            for name in sorted(names)
            if _JOB_ID.fullmatch(name) and name not in state.jobs and name not in state.leftovers
        ]
        return list(filter(None, for_each(partial(_job, state, stores, url), unknown)))
    except (DistroMLError, OSError) as error:
        _log.warning("%s cannot be read, so later jobs in it are not listed: %s", url, error)
        return []


def _job(state: ClusterState, stores: Stores, url: str, job_id: str) -> Job | None:
    path = f"{owners_directory(state.uid)}/{job_id}"
    try:
        data = stores.of(url).read(path, 0, MAX_RECORD_BYTES)
        record = decode_json(data, type=OwnerRecord)
    except (MissingFile, *UNDECODABLE) as error:
        _log.warning("%s in %s is damaged, and is ignored: %s", path, url, error)
        return None
    if record.submit_index <= state.index:
        return None  # an older job whose record was evicted
    project = state.project(record.project)
    is_namesake = project is not None and project.uid != record.project_uid
    return Job(
        job_id=job_id,
        run_id=record.run_id,
        spec=JobSpec(
            name=record.name,
            project=REMOVED if is_namesake else record.project,
            checkpointing=Checkpointing(store=url),
        ),
        status=JobStatus.CANCELLED,
        reason="",
        created_at=record.created_at,
        changed_at=record.created_at,
        submit_index=record.submit_index,
        change_index=record.submit_index,
        restored=True,  # protects the blobs of unrecorded saves from garbage collection
    )
