"""How a worker starts: preloading in the forkserver, forking ahead of time, help for large models, and the job's settings.

After a failure, all ranks may wait for one new process, so its start is optimized. The forkserver does the imports, but
computes nothing, because a job may still configure the math libraries. One process is forked ahead, and touches the
pages that the newest worker used. Huge pages shorten forks, exits and first touches, unless the host sets transparent
huge pages to ``never``.
"""
