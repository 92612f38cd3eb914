"""Who used what, as part of the replicated state: quota usage, shares, timesheets and timelines. Pure."""
