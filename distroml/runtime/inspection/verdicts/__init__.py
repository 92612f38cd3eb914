"""Verdicts, which tell a person which rank failed on which host, why, and what to do. Pure.

A verdict is derived from an incident's evidence whenever it is asked for, and decides nothing about the job.
``explaining`` chooses the module for an incident.
"""
