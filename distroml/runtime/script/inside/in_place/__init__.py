"""For jobs that recover in place: loading the support for that, and guarding files against a newcomer that runs from the top."""
