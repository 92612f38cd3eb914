"""Inside one training step: ``Dist``, gradient accumulation, metrics and rollback."""
