"""Procedures run against clusters of real nodes."""

from tests.integration.conftest import pytest_runtest_makereport, start_cluster

__all__ = ["pytest_runtest_makereport", "start_cluster"]
