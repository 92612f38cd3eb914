"""The start of a generation: exchanging the ranks' statuses, and executing the recovery plan.

The plan itself is computed by ``distroml.model.layout.recovery_plan``.
"""
