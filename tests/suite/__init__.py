"""How the suite is run: which tests are in which tier (`tiers`), and which may be skipped in the build (`skips`)."""
