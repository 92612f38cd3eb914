"""The leader's decisions about all jobs, as pure functions of replicated state and node reports.

``loop`` drives them. Each decision consists of commands for the log and a reason. Starting processes and communicating
with workers belongs in ``agent``.

See README.md for the design.
"""
