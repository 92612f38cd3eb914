"""How the suite is run: which tests are in which tier (`tiers`), which may be skipped in the build (`skips`), and which results
are kept from one run to the next (`references`)."""
