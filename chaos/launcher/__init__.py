"""Chaos for ``distroml-run``: launch lines and faults from a seed, played on hosts in namespaces, and held against torchrun."""
