"""The evidence about a failure that is stored with its incident. ``runtime.inspection.verdicts`` interprets it."""
