"""What ``deploy/kubernetes`` needs: its Secrets, and the operator for TrainingJobs and learners.

The operator is a client of the API like any other. ``status`` and ``scaling`` decide, ``jobs`` and
``learners`` carry that out, and ``operator`` connects them to kopf.
"""
