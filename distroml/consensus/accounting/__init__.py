"""Resource accounting in the replicated state: quotas, fair shares, timesheets and timelines."""
