"""Builds an index in a single process."""

from __future__ import annotations

from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.index import Index
from distroml.runtime.datasets.indexing.merging import merge
from distroml.runtime.datasets.indexing.planning import plan
from distroml.runtime.datasets.indexing.scanning import scan
from distroml.runtime.datasets.stores.interface import DataStore


def build_index(store: DataStore, parsing: Parsing) -> Index:
    """Plan, scan and merge a store's files into an index. Raise ``InvalidDataset`` if they do not fit ``parsing``."""
    planned = plan(store, parsing)
    return merge(planned, [scan(store, planned, planned.files, parsing)])
