"""The rendezvous, through which ``distroml-run`` processes on several hosts form a cluster and exit together."""

from distroml.launcher.rendezvous.meeting import meet

__all__ = ["meet"]
