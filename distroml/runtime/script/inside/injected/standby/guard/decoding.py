"""Turns a system call of a stopped thread into its effects. A call that can only fail, or that concerns no other, has none."""

from __future__ import annotations

import _socket
import os
import stat
import struct

from . import policy
from .kernel import CURRENT_FOLDER, mode_of, status_of
from .policy import CHANGES, CONTACTS, DRAINS, MAKES_FOLDER, MAKES_PRIVATE, REMOVES, Effect

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Container, Sequence

    from .kernel import Thread

WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
"""The flags of ``open`` with which a file may change."""
TERMINAL = "/dev/tty"
MAX_WORDS, MAX_MESSAGES, MAX_PEERS = 32, 1024, 4096
_NO_FOLLOW, _FOLLOW, _MAP_SHARED, _MAP_ANONYMOUS = 0x100, 0x400, 0x1, 0x20
_SHARED_LOCK, UNLOCK, GET_SIGNAL = 1, 8, 11
_SET_LOCK, _SET_LEASE = (6, 7, 37, 38), 1024
_QUESTIONS = {0x5401, 0x540F, 0x5413, 0x541B, 0x5421, 0x5450, 0x5451}
"""The requests of ``ioctl`` that ask about a terminal, or set a flag of the descriptor."""
_WITH_FOLDER = {
    *("openat", "openat2", "mkdirat", "mknodat", "unlinkat", "renameat", "renameat2", "linkat"),
    *("fchmodat", "fchmodat2", "fchownat", "futimesat", "utimensat"),
}
"""The calls whose first path follows a descriptor of its folder."""
_OF_A_PATH = {
    **dict.fromkeys(("truncate", "chmod", "chown", "utime", "utimes"), 0),
    **dict.fromkeys(("setxattr", "removexattr", "fchmodat", "futimesat"), 0),
    **dict.fromkeys(("lchown", "lsetxattr", "lremovexattr"), -1),
    "fchmodat2": 3,
    "utimensat": 3,
    "fchownat": 4,
}
"""The calls that change a file by its path, with the position of their flags; 0 if they follow a link, -1 if they do not."""
_OF_DESCRIPTORS: dict[str, tuple[int | None, int | None]] = {
    **dict.fromkeys(("read", "readv", "preadv2", "recvfrom", "recvmsg", "recvmmsg"), (0, None)),
    **dict.fromkeys(("write", "writev", "pwrite64", "pwritev", "pwritev2", "shutdown"), (None, 0)),
    **dict.fromkeys(("ftruncate", "fallocate", "fchmod", "fchown"), (None, 0)),
    **dict.fromkeys(("fsetxattr", "fremovexattr"), (None, 0)),
    "sendfile": (1, 0),
    "tee": (0, 1),
    "splice": (0, 2),
    "copy_file_range": (0, 2),
}
"""The calls with the positions of the descriptors that they read and that they write."""
_SIGNAL_AT = {"kill": 1, "tkill": 1, "tgkill": 2, "rt_sigqueueinfo": 1, "rt_tgsigqueueinfo": 2}
_OF_A_PROCESS = (
    *("sched_setaffinity", "sched_setparam", "sched_setscheduler", "sched_setattr"),
    *("prlimit64", "move_pages"),
)


class Decoder:
    """The decoder for the process ``root`` and its descendants.

    Args:
        traced: the ids of their threads.
        foreign: the pipes, sockets and terminals that they have inherited.
        settled: the folders of Python and of the system, whose files are plain and do not change.
    """

    def __init__(
        self, root: int, traced: Container[int], foreign: Container[str], settled: tuple[str, ...]
    ) -> None:
        self._root, self._traced, self._foreign, self._settled = root, traced, foreign, settled
        self._peers: dict[str, str] = {}
        """The address of each connected datagram socket."""
        groups: dict[str, Callable[[Thread, str, Sequence[int]], list[Effect]]] = {
            "open openat openat2 creat": self._open,
            "mkdir mkdirat mknod mknodat symlink symlinkat": self._create,
            "rmdir unlink unlinkat": self._remove,
            "rename renameat renameat2 link linkat": self._move,
            " ".join(_OF_A_PATH): self._change,
            " ".join(_OF_DESCRIPTORS): self._transfer,
            "mmap": self._map,
            "ioctl": self._control,
            "flock fcntl": self._lock,
            "bind": self._bind,
            "connect": self._connect,
            "sendto sendmsg sendmmsg": self._send,
            " ".join((*_SIGNAL_AT, "pidfd_send_signal")): self._signal,
            " ".join((*_OF_A_PROCESS, "setpriority", "ioprio_set")): self._steer,
            "execve execveat": self._execute,
        }
        self.decoders = {name: decode for names, decode in groups.items() for name in names.split()}

    def effects(self, thread: Thread, name: str, arguments: Sequence[int]) -> list[Effect]:
        """Return the effects of one of ``system_calls.JUDGED``. Raise ``OSError`` if its arguments cannot be read."""
        return self.decoders[name](thread, name, arguments)

    # --- files ---------------------------------------------------------------------------------------------------

    def _open(self, thread: Thread, name: str, arguments: Sequence[int]) -> list[Effect]:
        folder, address, flags, mode = _with_folder(name, arguments)[:4]
        if name == "creat":
            flags, mode = os.O_WRONLY | os.O_CREAT, flags
        elif name == "openat2":
            flags, mode = struct.unpack("QQ", thread.read(flags, 16))
        given = thread.text(address)
        is_settled = given.startswith(self._settled) and not flags & WRITING
        if is_settled or flags & os.O_PATH or flags & os.O_TMPFILE == os.O_TMPFILE:
            return []
        is_exclusive = flags & os.O_CREAT and flags & os.O_EXCL
        path = thread.resolve(given, folder, follows=not (is_exclusive or flags & os.O_NOFOLLOW))
        if path == TERMINAL:  # every shell opens it, and its use is judged
            return []
        found = mode_of(path)
        if not flags & WRITING:
            is_plain = not found or stat.S_ISREG(found) or stat.S_ISDIR(found)
            return [
                Effect(policy.READS if is_plain and not policy.is_nameless(path) else DRAINS, path)
            ]
        is_private = is_exclusive and not found and _is_private(thread, path, mode)
        return [Effect(MAKES_PRIVATE if is_private else CHANGES, path)]

    def _create(self, thread: Thread, name: str, arguments: Sequence[int]) -> list[Effect]:
        if name.startswith("symlink"):
            folder, address = (
                arguments[1:3] if name == "symlinkat" else (CURRENT_FOLDER, arguments[1])
            )
            return [Effect(CHANGES, _entry(thread, folder, address))]
        folder, address, mode = _with_folder(name, arguments)[:3]
        if mode_of(path := _entry(thread, folder, address)):
            return []
        return [Effect(MAKES_PRIVATE if _is_private(thread, path, mode) else MAKES_FOLDER, path)]

    def _remove(self, thread: Thread, name: str, arguments: Sequence[int]) -> list[Effect]:
        return [Effect(REMOVES, _entry(thread, *_with_folder(name, arguments)[:2]))]

    def _move(self, thread: Thread, name: str, arguments: Sequence[int]) -> list[Effect]:
        if name not in _WITH_FOLDER:
            arguments = CURRENT_FOLDER, arguments[0], CURRENT_FOLDER, arguments[1], 0
        follows = name == "linkat" and bool(arguments[4] & _FOLLOW)
        source = _file(thread, *arguments[:2], follows=follows)
        target = _entry(thread, *arguments[2:4])
        if name.startswith("rename"):
            return [Effect(CHANGES, target), Effect(REMOVES, source)]
        # The C library gives a new semaphore its name with a link.
        is_new = target.startswith("/dev/shm/sem.") and not mode_of(target)
        return [Effect(CHANGES, source), Effect(MAKES_PRIVATE if is_new else CHANGES, target)]

    def _change(self, thread: Thread, name: str, arguments: Sequence[int]) -> list[Effect]:
        (folder, address), flags_at = _with_folder(name, arguments)[:2], _OF_A_PATH[name]
        follows = not arguments[flags_at] & _NO_FOLLOW if flags_at > 0 else flags_at == 0
        return [Effect(CHANGES, _file(thread, folder, address, follows=follows))]

    def _transfer(self, thread: Thread, name: str, arguments: Sequence[int]) -> list[Effect]:
        reads, writes = _OF_DESCRIPTORS[name]
        effects = [] if writes is None else [self._write(thread, arguments[writes])]
        if reads is not None:
            if (place := thread.place(arguments[reads])) in self._foreign:
                effects.append(Effect(DRAINS, place))
            elif (arguments[reads], place, thread.pid) == (0, os.devnull, self._root):
                effects.append(Effect(policy.READS_INPUT))
        return effects

    def _write(self, thread: Thread, descriptor: int) -> Effect:
        place = thread.place(descriptor)
        return (
            Effect(CONTACTS, self._peers[place]) if place in self._peers else Effect(CHANGES, place)
        )

    def _map(self, thread: Thread, _: str, arguments: Sequence[int]) -> list[Effect]:
        flags, descriptor = arguments[3:5]
        if flags & _MAP_SHARED and not flags & _MAP_ANONYMOUS and thread.is_writable(descriptor):
            return [Effect(policy.MAPS, thread.place(descriptor))]
        return []

    def _control(self, thread: Thread, _: str, arguments: Sequence[int]) -> list[Effect]:
        only_reads = arguments[1] in _QUESTIONS or arguments[1] >> 30 & 3 == 2
        return [] if only_reads else [Effect(CHANGES, thread.place(arguments[0]))]

    def _lock(self, thread: Thread, name: str, arguments: Sequence[int]) -> list[Effect]:
        descriptor, command = arguments[:2]
        if name == "flock":
            is_unlock, is_shared = bool(command & UNLOCK), bool(command & _SHARED_LOCK)
        elif command in _SET_LOCK:
            (kind,) = struct.unpack("h", thread.read(arguments[2], 2))
            is_unlock, is_shared = kind == 2, kind == 0
        else:
            is_unlock, is_shared = command != _SET_LEASE, False
        if is_unlock:
            return []
        place = thread.place(descriptor)
        is_free = is_shared and not policy.is_nameless(place) and not _may_have_writer(place)
        return [Effect(policy.SHARES_LOCK if is_free else policy.LOCKS, place)]

    # --- sockets -------------------------------------------------------------------------------------------------

    def _bind(self, thread: Thread, _: str, arguments: Sequence[int]) -> list[Effect]:
        address = _address(thread, *arguments[1:3])
        if address.startswith("@") and str(thread.pid) in address:
            return [Effect(MAKES_PRIVATE, address)]
        return [Effect(policy.SERVES, address)] if address else []

    def _connect(self, thread: Thread, _: str, arguments: Sequence[int]) -> list[Effect]:
        address = _address(thread, *arguments[1:3])
        if address and thread.is_datagram_socket(arguments[0]):
            # This sends nothing, and is how programs learn their own address.
            self._peers[thread.place(arguments[0])] = address
            if len(self._peers) <= MAX_PEERS:
                return []
        return _contact(address)

    def _send(self, thread: Thread, name: str, arguments: Sequence[int]) -> list[Effect]:
        names = [(arguments[4], arguments[5])]
        if name != "sendto":
            count = min(arguments[2], MAX_MESSAGES) if name == "sendmmsg" else 1
            headers = (thread.read(arguments[1] + 64 * index, 12) for index in range(count))
            names = [struct.unpack("QI", header) for header in headers]
        effects = []
        for at, size in names:
            has_address = at and size
            effects += (
                _contact(_address(thread, at, size))
                if has_address
                else [self._write(thread, arguments[0])]
            )
        return effects

    # --- processes -----------------------------------------------------------------------------------------------

    def _signal(self, thread: Thread, name: str, arguments: Sequence[int]) -> list[Effect]:
        if name == "pidfd_send_signal":
            with open(f"/proc/{thread.tid}/fdinfo/{arguments[0]}") as file:
                pid, number = int(file.read().partition("Pid:")[2].split()[0]), arguments[1]
        else:
            pid, number = _signed(arguments[0]), arguments[_SIGNAL_AT[name]]
        if not number or self._is_own(pid) or (-pid != self._root and -pid in self._traced):
            return []
        return [Effect(policy.SIGNALS, f"process {pid}" if pid > 0 else "a group of processes")]

    def _steer(self, _: Thread, name: str, arguments: Sequence[int]) -> list[Effect]:
        pid = _signed(arguments[name not in _OF_A_PROCESS])
        is_of_many = name not in _OF_A_PROCESS and arguments[0] != (name == "ioprio_set")
        only_asks = name == "prlimit64" and not arguments[2]
        if only_asks or (not is_of_many and (not pid or self._is_own(pid))):
            return []
        return [Effect(policy.STEERS, "other processes")]

    def _execute(self, thread: Thread, name: str, arguments: Sequence[int]) -> list[Effect]:
        if thread.pid == self._root:
            return [Effect(policy.REPLACES)]
        address, words_at = arguments[name == "execveat" :][:2]
        words = [os.path.basename(thread.text(address))]
        pointers = thread.read(words_at + 8, 8 * MAX_WORDS) if words_at else b""
        for (pointer,) in struct.iter_unpack("Q", pointers):
            if not pointer:
                break
            words.append(thread.text(pointer))
        return [Effect(policy.RUNS, " ".join(words))]

    def _is_own(self, pid: int) -> bool:
        """Return whether a pid is that of a guarded thread, of a descendant, or of nothing."""
        if pid > 1 and not mode_of(f"/proc/{pid}"):
            return True
        while pid > 1 and pid not in self._traced:
            pid = status_of(pid, "PPid")
        return pid in self._traced


def _with_folder(name: str, arguments: Sequence[int]) -> Sequence[int]:
    return arguments if name in _WITH_FOLDER else (CURRENT_FOLDER, *arguments)


def _entry(thread: Thread, folder: int, address: int) -> str:
    given = thread.text(address)
    return thread.resolve(given.rstrip("/") or given, folder, follows=False)


def _file(thread: Thread, folder: int, address: int, *, follows: bool) -> str:
    """Return the file of a call that can also name it by its descriptor alone."""
    given = thread.text(address) if address else ""
    return thread.resolve(given, folder, follows=follows) if given else thread.place(folder)


def _is_private(thread: Thread, path: str, mode: int) -> bool:
    """Return whether a new file is meant for its maker alone, as those of ``mkstemp`` are. Others may meet at a fixed name."""
    return not mode & 0o077 or str(thread.pid) in os.path.basename(path)


def _signed(value: int) -> int:
    return (value + 2**31) % 2**32 - 2**31


def _may_have_writer(path: str) -> bool:
    """Return whether some process has an exclusive lock on a file, or that is unknown."""
    try:
        inode = f":{os.stat(path).st_ino} "
        with open("/proc/locks") as locks:
            return any(inode in lock and " WRITE " in lock for lock in locks)
    except OSError:
        return True


def _address(thread: Thread, at: int, size: int) -> str:
    """Return a socket's address as ``host:port``, a path or ``@name``, or "" if it names only the kernel or nothing."""
    data = thread.read(at, min(size & 0xFFFFFFFF, 128)).ljust(2, b"\0")
    (family,) = struct.unpack_from("H", data)
    if family in (_socket.AF_INET, _socket.AF_INET6):
        host = _socket.inet_ntop(family, data[4:8] if family == _socket.AF_INET else data[8:24])
        return f"{host}:{int.from_bytes(data[2:4], 'big')}"
    if family == _socket.AF_UNIX and data[2:3] == b"\0":
        return "@" + os.fsdecode(data[3:].rstrip(b"\0"))
    if family == _socket.AF_UNIX:
        return thread.resolve(os.fsdecode(data[2:].partition(b"\0")[0])) if data[2:] else ""
    return (
        "" if family in (_socket.AF_UNSPEC, _socket.AF_NETLINK) else f"a socket of family {family}"
    )


def _contact(address: str) -> list[Effect]:
    is_absent = not address or (address.startswith("/") and not mode_of(address))
    return [] if is_absent else [Effect(CONTACTS, address)]
