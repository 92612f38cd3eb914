"""Kubernetes support: Secret generation, and the operator for TrainingJobs and learners.

The operator is an ordinary API client. ``status`` and ``scaling`` make its decisions, ``jobs`` and ``learners`` apply
them, and ``operator`` connects them to kopf. The manifests are in ``deploy/kubernetes``.
"""
