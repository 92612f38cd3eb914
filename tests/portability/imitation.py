"""``python -m tests.portability.imitation ARGUMENTS``: a node, on the system that ``IMITATED_SYSTEM`` names.

`imitate` hides what that system lacks, and adds what it has instead. Paths, the file system and sockets remain those of Linux.
"""

import contextlib
import ctypes
import errno
import fcntl
import importlib
import os
import select
import signal
import socket
import stat
import sys
import time
import types

VARIABLE = "IMITATED_SYSTEM"
FULL_SYNCS = "IMITATED_FULL_SYNCS"
"""Names a file that gets a line with the inode of each file that is synced with ``F_FULLFSYNC``."""
F_FULLFSYNC = 51

# These choose their own code for the system when they are imported, and have to go on working on Linux.
_LIBRARIES = (
    "aiohttp.web asyncio cloudpickle concurrent.futures.thread cryptography.x509 ctypes.util cyclopts getpass "
    "multiprocessing.connection prometheus_client rich.console shutil ssl subprocess tempfile urllib.request uuid zoneinfo"
)
_ONLY_LINUX = {
    os: "O_PATH O_TMPFILE fdatasync getxattr memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate sched_getaffinity "
    "sched_setaffinity setresuid waitid",
    select: "epoll",
    signal: "SIGRTMIN pidfd_send_signal",
    socket: "SO_PEERCRED TCP_KEEPIDLE TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME",
    fcntl: "F_SETLEASE F_SETSIG F_SETPIPE_SZ",
}
_ONLY_POSIX = {
    os: "O_CLOEXEC O_DIRECTORY O_NOCTTY O_NOFOLLOW O_NONBLOCK chown fchmod fork geteuid getpriority getuid killpg pread pwrite "
    "register_at_fork setsid statvfs sysconf uname",
    signal: "SIGALRM SIGCHLD SIGHUP SIGKILL SIGPIPE SIGQUIT SIGUSR1 SIGWINCH",
    time: "CLOCK_MONOTONIC clock_gettime",
}
_LINUX_CALLS = {"fallocate", "inotify_init1", "prctl", "setns", "statx", "unshare"}


def imitate(system):
    """Call it before anything of DistroML is imported."""
    for name in _LIBRARIES.split():
        importlib.import_module(name)
    importlib.import_module("sysconfig").get_config_vars()
    sys.modules["selectors"].DefaultSelector = sys.modules["selectors"].PollSelector
    sys.modules["tempfile"]._O_TMPFILE_WORKS = False
    sys.modules["asyncio"].new_event_loop().close()  # the first one chooses the class of all
    if hasattr(os, "process_cpu_count"):
        os.process_cpu_count = os.cpu_count  # as on systems without sched_getaffinity
    sys.platform = system
    _hide(_ONLY_LINUX)
    sys.addaudithook(_refuse_proc)
    {"darwin": _macos, "win32": _windows}[system]()


def _hide(names):
    for module, hidden in names.items():
        for name in hidden.split():
            vars(module).pop(name, None)


def _refuse_proc(event, arguments):
    is_access = event in ("open", "os.listdir", "os.scandir")
    if is_access and f"{arguments[0]}/".startswith(("/proc/", "/sys/")):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])


def _macos():
    control, symbol = fcntl.fcntl, ctypes.CDLL.__getitem__

    def with_full_sync(descriptor, command, *more):
        if command != F_FULLFSYNC:
            return control(descriptor, command, *more)
        with open(os.environ.get(FULL_SYNCS, os.devnull), "a") as file:
            print(os.fstat(descriptor).st_ino, file=file)
        return os.fsync(descriptor)

    def without_linux(library, name):
        if name in _LINUX_CALLS:
            raise AttributeError(name)
        return symbol(library, name)

    fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, with_full_sync
    ctypes.CDLL.__getitem__ = without_linux


def _windows():
    _hide(_ONLY_POSIX)
    sys.modules.update(dict.fromkeys(["fcntl", "grp", "pty", "pwd", "resource", "termios", "tty"]))
    sys.modules["msvcrt"] = types.SimpleNamespace(LK_NBLCK=2, locking=_locking)
    del sys.modules["asyncio"].SelectorEventLoop.add_signal_handler  # the base class refuses
    opening, syncing, listing = os.open, os.fsync, os.scandir

    def open_no_directory(path, flags, *more, **keywords):
        if os.path.isdir(path):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return opening(path, flags, *more, **keywords)

    def sync_only_writable(descriptor):
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        syncing(descriptor)

    def select_no_files(*_):
        raise OSError(errno.ENOTSOCK, os.strerror(errno.ENOTSOCK))

    @contextlib.contextmanager
    def scan(path):
        with listing(path) as entries:
            yield map(_Entry, entries)

    def scan_for_us(path="."):
        is_ours = sys._getframe(1).f_globals["__name__"].startswith("distroml.")
        return (scan if is_ours else listing)(path)

    os.open, os.fsync, os.scandir = open_no_directory, sync_only_writable, scan_for_us
    os.stat, os.fstat = _without_permissions(os.stat), _without_permissions(os.fstat)
    select.select = select_no_files
    shutil = sys.modules["shutil"]
    shutil._use_fd_functions = False
    shutil._rmtree_impl = shutil._rmtree_unsafe  # Python 3.14 has chosen it at the import
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(encoding="cp1252")


def _locking(descriptor, mode, size):
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES)) from None


def _without_permissions(function):
    def changed(*arguments, **keywords):
        fields, more = function(*arguments, **keywords).__reduce__()[1]
        mode = stat.S_IFMT(fields[0]) | (0o777 if stat.S_ISDIR(fields[0]) else 0o666)
        return os.stat_result((mode, *fields[1:]), more)

    return changed


class _Entry:
    """A directory's entry, whose ``stat`` has no inode and no device."""

    def __init__(self, entry):
        self._entry = entry

    def __getattr__(self, name):
        return getattr(self._entry, name)

    def __fspath__(self):
        return self._entry.path

    def stat(self):
        found = os.stat(self._entry)
        return os.stat_result((found.st_mode, 0, 0, *found[3:]))


if __name__ == "__main__":
    imitate(os.environ[VARIABLE])
    from distroml.node import main

    main()
