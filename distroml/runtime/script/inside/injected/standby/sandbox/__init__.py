"""Holds back the effects of a process whose steps will be discarded: it writes no file, prints nothing and contacts no service."""

from .lifecycle import Sandbox

__all__ = ["Sandbox"]
