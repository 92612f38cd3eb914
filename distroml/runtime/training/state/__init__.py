"""Captures and restores, bit for bit, the state that must survive a failure, a resume or a resize.

Writing that state to storage is the job of ``runtime.checkpoint``.
"""
