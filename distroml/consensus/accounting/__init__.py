"""Who used what, as part of the replicated state: quota usage, shares and timesheets. Pure."""
