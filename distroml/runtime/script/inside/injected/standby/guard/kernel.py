"""The requests of ptrace(2), and what ``/proc`` shows of a thread that is stopped in a system call."""

from __future__ import annotations

import ctypes
import errno
import os
import stat
import struct

CONTINUE_TO_CALL, DETACH = 24, 17
SEIZE, INTERRUPT, LISTEN, GET_CALL = 0x4206, 0x4207, 0x4208, 0x420E
_GET_REGISTERS, _SET_REGISTERS, _GENERAL_REGISTERS = 0x4204, 0x4205, 1
OPTIONS = 0x1 | 0x2 | 0x4 | 0x8 | 0x10 | 0x100000
"""TRACESYSGOOD, TRACEFORK, TRACEVFORK, TRACECLONE, TRACEEXEC and EXITKILL."""
EVENT_EXEC, EVENT_STOP = 4, 128
ALL_THREADS = 0x40000000
"""The option ``__WALL`` of ``waitpid``."""
AT_CALL = 0x857F
"""The status of a thread that has stopped at the entry or the exit of a system call."""
CALL, ENTRY = struct.Struct("B3xI16xQ6Q"), 1
"""The fields of ``ptrace_syscall_info``: the kind of stop, the architecture, the call's number and its arguments."""
CURRENT_FOLDER = -100
MAX_PATH_BYTES, MAX_LINKS = 4096, 40
DELETED = " (deleted)"
_SECOND_ARGUMENT = {"x86_64": 13, "aarch64": 1}
"""The index of the register that holds a call's second argument."""

unchecked = ctypes.CDLL(None, use_errno=True).ptrace
"""The C function, which returns -1 for a thread that has been killed meanwhile."""
unchecked.argtypes = ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p


def request(kind: int, tid: int, address: int = 0, data: int = 0) -> None:
    """Make a request of ptrace, or raise ``OSError``."""
    if unchecked(kind, tid, address, data) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def status_of(tid: int, field: str) -> int:
    """Return a number from a thread's ``status`` file, or 0 if the thread is gone."""
    try:
        with open(f"/proc/{tid}/status", "rb") as file:
            return int(file.read().partition(f"\n{field}:".encode())[2].split()[0])
    except (OSError, IndexError):
        return 0


def mode_of(path: str) -> int:
    """Return the mode of a path, without following a link, or 0 if there is no such file."""
    try:
        return os.lstat(path).st_mode
    except OSError:
        return 0


def _target_of(path: str) -> str:
    """Return what a symbolic link holds, or "" for any other path."""
    try:
        return os.readlink(path)
    except OSError:
        return ""


class Thread:
    """A traced thread. A method raises ``OSError`` where the thread's own call would fail, as for a closed descriptor."""

    def __init__(self, tid: int) -> None:
        self.tid, self.pid = tid, status_of(tid, "Tgid")

    def read(self, address: int, size: int) -> bytes:
        """Return bytes of the thread's memory, up to the end of their mapping."""
        memory = os.open(f"/proc/{self.tid}/mem", os.O_RDONLY)
        try:
            return os.pread(memory, size, address)
        finally:
            os.close(memory)

    def text(self, address: int) -> str:
        return os.fsdecode(self.read(address, MAX_PATH_BYTES).partition(b"\0")[0])

    def place(self, descriptor: int) -> str:
        """Return the path of an open file, or a name such as ``pipe:[7]``."""
        return self._as_own(os.readlink(self._link(descriptor)))

    def is_writable(self, descriptor: int) -> bool:
        return bool(os.lstat(self._link(descriptor)).st_mode & stat.S_IWUSR)

    def is_datagram_socket(self, descriptor: int) -> bool:
        return os.getxattr(self._link(descriptor), "system.sockprotoname").startswith(b"UDP")

    def resolve(self, given: str, directory: int = CURRENT_FOLDER, *, follows: bool = True) -> str:
        """Return the place that the thread means by a path. Without ``follows``, its last part may be a link."""
        if not given:
            raise FileNotFoundError(errno.ENOENT, "an empty path")
        if not given.startswith("/"):
            given = f"{self.place(directory)}/{given}"
        parts, path, links, own = given.split("/")[::-1], "", 0, f"/proc/{self.pid}/"
        while parts and links <= MAX_LINKS:
            part = parts.pop()
            if part in ("", ".", ".."):
                path = path.rpartition("/")[0] if part == ".." else path
                continue
            parent, path = path, f"{path}/{part}"
            if path in ("/proc/self", "/proc/thread-self"):
                path = own[:-1]
            elif (follows or any(parts)) and (target := _target_of(path)):
                links += 1
                if path.startswith("/proc/") and (":[" in target or target.endswith(DELETED)):
                    return target if path.startswith(own) else path  # another's pipe is not ours
                path = "" if target.startswith("/") else parent
                parts += target.split("/")[::-1]
        return self._as_own(path or "/")

    def set_second_argument(self, value: int) -> None:
        registers = (ctypes.c_uint64 * 64)()
        vector = (ctypes.c_size_t * 2)(ctypes.addressof(registers), ctypes.sizeof(registers))
        request(_GET_REGISTERS, self.tid, _GENERAL_REGISTERS, ctypes.addressof(vector))
        registers[_SECOND_ARGUMENT[os.uname().machine]] = value
        request(_SET_REGISTERS, self.tid, _GENERAL_REGISTERS, ctypes.addressof(vector))

    def _as_own(self, path: str) -> str:
        own = f"/proc/{self.pid}/"
        return "/proc/self/" + path[len(own) :] if path.startswith(own) else path

    def _link(self, descriptor: int) -> str:
        number = ctypes.c_int(descriptor).value
        return f"/proc/{self.tid}/" + ("cwd" if number == CURRENT_FOLDER else f"fd/{number}")
