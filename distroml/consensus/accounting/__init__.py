"""Resource accounting in the replicated state: quotas, fair shares, timesheets and timelines.

The ``inventory`` says what is stored and who owns it. It is a pure view of the records of jobs, removed jobs, datasets
and loose files.
"""
