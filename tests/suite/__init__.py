"""The pytest plugins that select tests and report on them. docs/architecture/testing.md explains tiers and areas."""
