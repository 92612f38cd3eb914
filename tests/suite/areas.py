"""``--area NAME`` runs the tests of one area of the product, wherever they are.

Any folder of ``tests`` is an area too.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from pathlib import Path

import pytest

AREAS = {
    "consensus": """
        consensus/ model/ sim/ golden/ mutants/ fuzz/ chaos/test_runs operations/test_voters
        integration/test_deaths integration/test_learners integration/test_addresses""",
    "coordinator": """
        runtime/coordinator/ spec/ chaos/test_runs operations/test_spot operations/test_topology
        integration/test_autoscaling integration/test_draining integration/test_failures
        integration/test_life_of_a_job integration/test_pausing""",
    "workers": """
        runtime/agent/ runtime/control/ runtime/inspection/ runtime/worker/
        integration/test_external_workers integration/test_failures integration/test_other_torch
        integration/test_same_bits integration/test_slow_starts""",
    "training": """
        runtime/training/ runtime/worker/ examples/ compat/test_arithmetic
        integration/test_distance integration/test_resharding integration/test_same_bits
        integration/test_strategies""",
    "health": """
        runtime/*/health/ sdk/replay/ */test_anomalies integration/test_local_audits
        integration/test_replay integration/test_slow_ranks integration/test_spikes""",
    "scripts": """
        launcher/ runtime/script/ runtime/workspace/ programs/ scripts/ compat/test_script_files
        examples/test_lightning examples/test_trainer integration/test_containers
        integration/test_elastic integration/test_environments integration/test_folders
        integration/test_shipped_code""",
    "checkpoints": """
        runtime/checkpoint/ runtime/storage/ runtime/coordinator/checkpoints/
        integration/test_checkpoints integration/test_object_store integration/test_replicas
        integration/test_resharding""",
    "datasets": """
        */datasets/ */test_*dataset examples/test_registered integration/test_chats
        integration/test_registry""",
    "gpus": "runtime/accelerators/ standin/ hollow/ gpu_lines/ *gpu *nccl *selftest",
    "api": """
        http/ client/ cli/ sdk/ portability/ test_without_torch integration/test_older_clients""",
    "security": """
        security/ http/access/ http/auth/ consensus/transport/ runtime/workspace/isolation/
        integration/test_accounts integration/test_owners integration/test_secured""",
    "operations": """
        operations/ node/ common/ runtime/history/ runtime/integrations/
        integration/test_job_trace integration/test_large_history integration/test_node_
        integration/test_webhooks""",
    "compat": "compat/ */test_levels */test_stored_data integration/test_older_clients",
    "stacks": "stacks/",
    "dashboard": "dashboard/ */test_dashboard",
    "deploy": "deploy/ deployments/",
    "docs": "docs/ test_docs operations/test_pages",
    "tools": "bench/ chaos/ ci/ local_cluster/ suite/ test_layout test_local_cluster test_packaging",
}
"""The path prefixes of each area's files, as globs relative to ``tests``. Every file is in at least one area."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--area", help=f"run only the tests of this area: {', '.join(AREAS)}")


def pytest_configure(config: pytest.Config) -> None:
    area = config.getoption("area")
    if area is None or area in AREAS or (area and (config.rootpath / "tests" / area).is_dir()):
        return
    raise pytest.UsageError(
        f"There is no area {area!r}. Name a folder of tests/, such as runtime/agent, or one of these: {', '.join(AREAS)}"
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    area = config.getoption("area")
    if area is None or not collection_path.match("test_*.py"):
        return None
    file = collection_path.relative_to(config.rootpath / "tests").as_posix()
    return None if is_in(area, file) else True


def is_in(area: str, file: str) -> bool:
    beginnings = AREAS.get(area, f"{Path(area)}/").split()
    return any(fnmatchcase(file, f"{beginning}*") for beginning in beginnings)
