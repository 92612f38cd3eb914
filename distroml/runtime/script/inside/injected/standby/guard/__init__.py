"""Has the kernel stop a process before each system call, so that nothing it does reaches the run or anyone else.

The guard is a small child process that traces its parent, with all threads and later children (ptrace(2)). ``decoding`` turns a
call into effects, ``policy`` judges them, and ``tracer`` acts on the verdict. ``link`` is the guarded process's end. The kernel
kills the guarded processes if the tracer dies, and nothing remains of it once it has detached. A seccomp filter would be faster,
but stays for life, and forbids ``sudo``.

It guards against a script's ordinary effects, and is no security boundary: a thread could change a path after it was judged.

The tracer loads this folder by itself, so only ``link`` may import from outside of it.
"""
