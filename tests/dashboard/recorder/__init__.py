"""Makes the recording that ``distroml dashboard --demo`` shows: ``python -m tests.dashboard.recorder``."""
