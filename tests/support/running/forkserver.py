"""The server behind ``support.running.forked``: imports modules once, then forks a process for each request.

Requests are datagrams. The first file descriptor in each is a socket for the reply.

- ``fork REQUESTER SIGNAL PLACEHOLDER ARGC FDS``: run the last ``ARGC`` arguments of the placeholder process,
  with its attributes and the attached descriptors, and send it ``SIGNAL`` when the requester has exited. The
  reply is the new pid and its server, ``refused``, or a traceback.
- ``poll PID``: the reply is ``running`` or the exit code.

The server exits when its standard input is closed.
"""

from __future__ import annotations

import atexit
import builtins
import ctypes
import fcntl
import gc
import importlib
import importlib.machinery
import io
import os
import resource
import runpy
import select
import signal
import socket
import struct
import sys
import tempfile
import time
import traceback
import types
from contextlib import suppress
from pathlib import Path

from support.running import cgroups, forked, preloading

_INTERPRETER_VARIABLES = (
    "PYTHON",
    "LD_",
    "MALLOC_",
    "GLIBC_",
    "LANG",
    "LC_",
    "NPY_",
    "NUMPY_",
    "FROGZMQ_PLATFORM",
)
IMPORT_VARIABLES = {
    "peer": _INTERPRETER_VARIABLES,
    "torch": (
        *_INTERPRETER_VARIABLES,
        "TORCH",
        "PYTORCH",
        "ATEN_",
        "CUDA_",
        "OMP_",
        "MKL_",
        "FROGZMQ_AUTOLOAD",
        "FROGZMQ_AS_GLOO",
    ),
}
"""Prefixes of the environment variables that take effect before or during the imports."""
IMPORT_VARIABLES["frameworks"] = (*IMPORT_VARIABLES["torch"], "HF_", "TRANSFORMERS_")
LATE_VARIABLES = ("PYTHONPATH", "PYTHONUNBUFFERED", "TORCHELASTIC_", "TORCH_NCCL_")
"""Exceptions to ``IMPORT_VARIABLES``: the child applies these itself, or they are read after the imports."""
STARTUP = forked.ROOT / "frogzmq/integrations/programs/startup"
"""A launcher puts this directory on ``PYTHONPATH``. The child runs its ``sitecustomize``."""
REAP_INTERVAL_S = 0.1

_PR_SET_MM = 35
_PR_SET_MM_MAP = 14
_PR_SET_MM_MAP_SIZE = 15
_libc = ctypes.CDLL(None, use_errno=True)
_libc.sbrk.restype = _libc.malloc.restype = ctypes.c_void_p


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _strings(path: str) -> list[str]:
    return [os.fsdecode(word) for word in Path(path).read_bytes().split(b"\0")[:-1]]


def _environment(pid: int) -> dict[str, str]:
    return dict(entry.partition("=")[::2] for entry in _strings(f"/proc/{pid}/environ"))


def _status(pid: int) -> dict[str, str]:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return {name: text.strip() for name, _, text in (line.partition(":") for line in lines)}


def _is_alive(pid: int) -> bool:
    try:
        return not _status(pid)["State"].startswith("Z")
    except OSError:
        return False


def _shares_namespace(pid: int, kind: str) -> bool:
    return os.readlink(f"/proc/{pid}/ns/{kind}") == os.readlink(f"/proc/self/ns/{kind}")


class Placeholder:
    """The attributes of the placeholder process, which a forked child copies before replacing it."""

    def __init__(self, requester: int, death_signal: int, pid: int, argc: int) -> None:
        self.requester = requester
        self.death_signal = death_signal
        self.pid = pid
        self.argv = _strings(f"/proc/{pid}/cmdline")[-argc:]
        self.env = _environment(pid)
        self.status = _status(pid)
        self.cwd = os.readlink(f"/proc/{pid}/cwd")
        command = forked.parse(self.argv[1:])
        assert command is not None
        self.command = command

    def module_path(self) -> list[str]:
        """Return the entries that the interpreter would put before the standard ones in ``sys.path``."""
        listed = self.env["PYTHONPATH"].split(os.pathsep) if self.env.get("PYTHONPATH") else []
        entries = [os.path.normpath(os.path.join(self.cwd, entry)) for entry in listed]
        if "-P" in self.command.flags:
            return entries
        if self.command.mode:
            return ["" if self.command.mode == "-c" else self.cwd, *entries]
        return [os.path.dirname(os.path.realpath(os.path.join(self.cwd, self.command.target))), *entries]


def refusal_reason(placeholder: Placeholder, kind: str) -> str:
    """Return why a child of this server would not behave like a new interpreter, or "" if it would."""
    pid = placeholder.pid
    server_env = _environment(os.getpid())
    status = _status(os.getpid())
    for name in server_env.keys() | placeholder.env.keys():
        affects_imports = name.startswith(IMPORT_VARIABLES[kind]) and not name.startswith(LATE_VARIABLES)
        if name == "PYTHONHASHSEED" and name not in placeholder.env:
            continue  # any seed will do
        # The imports export some variables. A requester that made the same imports passes those on.
        if affects_imports and placeholder.env.get(name) not in (server_env.get(name), os.environ.get(name)):
            return f"{name} differs"
    if any(placeholder.status[name] != status[name] for name in ("Uid", "Gid", "CapEff")):
        return "its privileges differ"
    if not all(_shares_namespace(pid, name) for name in ("user", "pid", "ipc")):
        return "it is in a namespace that cannot be entered"
    if os.getsid(pid) not in (pid, os.getsid(0)) and not placeholder.death_signal:  # a rank has its own group
        return "it is in a session that cannot be joined"
    if _libc.prctl(_PR_SET_MM, _PR_SET_MM_MAP_SIZE, ctypes.byref(ctypes.c_uint()), 0, 0):
        return "this kernel cannot replace /proc/self/environ"
    for entry in placeholder.module_path():
        if name := _shadowing_file(Path(placeholder.cwd, entry)):
            return f"{name} would change what is imported"
    return ""


def _shadowing_file(directory: Path) -> str:
    """Return the name of a file in ``directory`` that would change the preloaded imports, or "" if none."""
    for name in os.listdir(directory) if directory.is_dir() else ():
        stem = name.removesuffix(".py")
        if directory == STARTUP:
            continue
        if directory.name == "portable_site":
            continue  # the server has run it too, because its FROGZMQ_PLATFORM is the same
        if stem == "sitecustomize" or name.endswith(".dist-info"):
            return name
        if stem in sys.modules and stem != "__main__":
            source = directory / name if stem != name else directory / name / "__init__.py"
            if source.is_file() and os.fspath(source) != getattr(sys.modules[stem], "__file__", None):
                return name
    return ""


# ------------------------------------------------------------------------------------------- the server
def main() -> None:
    """Serve requests. In a forked child, run its command and return, so that the interpreter shuts down."""
    kind = sys.argv[1]
    number = int(sys.argv[2])
    sock = socket.socket(fileno=int(sys.argv[3]))
    directory = Path(sock.getsockname()).parent
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # after Ctrl-C, fixtures still poll their processes
    if sys.argv[4] == "lazy" and 0 in select.select([0, sock], [], [])[0]:
        return
    before = dict(os.environ)
    started_with = set(sys.modules)
    preloaded: list[str] = []
    atexit.unregister(gc.freeze)  # see lazy_gc.pth; a child's own garbage is cheap to collect
    atexit.register(_keep_loaded, preloaded)  # It runs after the functions that those modules register.
    gc.disable()
    preloading.load(kind)
    preloaded += sys.modules.keys() - started_with
    gc.freeze()  # collections in the children would otherwise copy most pages
    if "triton" in sys.modules:  # it comes with CUDA builds of torch, and reports frozen objects as leaks
        atexit.register(gc.unfreeze)
    gc.enable()
    del sys.path[:2]
    exported = {name: text for name, text in os.environ.items() if name not in before}
    placeholder = _serve(sock, kind)
    if placeholder is not None:
        os.environ.update(exported | dict(os.environ))
        forked.enable(directory, number)
        _libc.on_exit(_libc._exit, None)  # After Python's shutdown, this skips 0.4 s of C++ destructors.
        if "TORCHELASTIC_RUN_ID" in placeholder.env:
            _imitate_parent(placeholder.requester)
        _run(placeholder.command, placeholder.cwd)


def _keep_loaded(names: list[str]) -> None:
    """Hide modules from the interpreter's shutdown. Unloading them would copy most of the server's pages."""
    gc.collect()  # while finalizers can still import them
    modules = [sys.modules.pop(name, None) for name in names]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(modules))


def _serve(sock: socket.socket, kind: str) -> Placeholder | None:
    """Handle requests. Returns None when the server exits, and the replaced placeholder in each child."""
    children: dict[int, Placeholder] = {}  # by pid
    codes: dict[int, int] = {}  # exit codes of reaped children, in case two threads poll the same one
    while 0 not in (ready := select.select([0, sock], [], [], REAP_INTERVAL_S)[0]):
        _handle_orphans(children)
        if not ready:
            continue
        request, (channel, *fds), _, _ = socket.recv_fds(sock, 4096, 64)
        verb, *words = request.decode().split()
        if verb == "poll":
            _send(channel, _poll(int(words[0]), children, codes))
        elif (placeholder := _accept([int(word) for word in words[:-1]], kind)) is None:
            _refuse(sock, kind, request, [channel, *fds])
        elif child := os.fork():
            children[child] = placeholder
        else:
            server = sock.getsockname()
            sock.close()
            _replace(
                placeholder, server, channel, dict(zip(map(int, words[-1].split(",")), fds, strict=True))
            )
            return placeholder
        for fd in (channel, *fds):
            os.close(fd)
    return None


def _refuse(sock: socket.socket, kind: str, request: bytes, fds: list[int]) -> None:
    """Refuse a request. A process that cannot get the frameworks may still get torch from another server."""
    if kind != "frameworks":
        _send(fds[0], "refused")
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other:
        other.connect(os.fspath(Path(sock.getsockname()).with_name("torch0")))
        socket.send_fds(other, [request], fds)


def _accept(numbers: list[int], kind: str) -> Placeholder | None:
    with suppress(OSError):  # the placeholder may have been killed
        placeholder = Placeholder(*numbers)
        if not refusal_reason(placeholder, kind):
            return placeholder
    return None


def _poll(child: int, children: dict[int, Placeholder], codes: dict[int, int]) -> str:
    if child in children:
        reaped_pid, status = os.waitpid(child, os.WNOHANG)
        if not reaped_pid:
            return "running"
        del children[child]
        codes[child] = os.waitstatus_to_exitcode(status)
    return str(codes.get(child, 0))  # ``subprocess`` also reports 0 for a child that another process reaped


def _handle_orphans(children: dict[int, Placeholder]) -> None:
    """Signal and reap children whose requester has exited, as the kernel and init would.

    All others stay zombies until they are polled.
    """
    for child, placeholder in list(children.items()):
        if os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            if not _is_alive(placeholder.requester):
                os.waitpid(child, 0)
                del children[child]
        elif placeholder.death_signal and not _is_alive(placeholder.requester):
            os.kill(child, placeholder.death_signal)
            placeholder.death_signal = 0


def _send(channel: int, text: str) -> None:
    with suppress(OSError):  # the requester may have been killed
        os.write(channel, text.encode())


# -------------------------------------------------------------------------------------------- the child
def _replace(placeholder: Placeholder, server: str, channel: int, fds: dict[int, int]) -> None:
    """Copy the placeholder's attributes, then report the new pid.

    ``fds`` maps the descriptor numbers that the command expects to the received descriptors.
    """
    try:
        channel = _install_descriptors(fds, channel)
        _copy_attributes(placeholder)
        _set_command_line(placeholder.argv, placeholder.env)
        _reset_interpreter(placeholder)
        _copy_signals(placeholder.status)
    except BaseException:
        _send(channel, traceback.format_exc())
        os._exit(1)
    _send(channel, f"{os.getpid()} {server}")
    os.close(channel)


def _install_descriptors(fds: dict[int, int], channel: int) -> int:
    """Give the received descriptors their original numbers. Returns the new number of ``channel``."""
    moved = {}
    for fd in (channel, *fds.values()):
        moved[fd] = fcntl.fcntl(fd, fcntl.F_DUPFD, max(channel, *fds, *fds.values()) + 1)
        os.close(fd)
    for target_fd, fd in fds.items():
        os.dup2(moved[fd], target_fd)
        os.close(moved[fd])
    return moved[channel]


def _copy_attributes(placeholder: Placeholder) -> None:
    pid = placeholder.pid
    with suppress(FileNotFoundError):
        if (group := cgroups.group_of(pid)) != cgroups.group_of(os.getpid()):
            cgroups.move(os.getpid(), group)
    for kind in ("net", "uts", "mnt"):
        if not _shares_namespace(pid, kind):
            with open(f"/proc/{pid}/ns/{kind}", "rb") as namespace:
                _check(_libc.setns(namespace.fileno(), 0))
    os.chdir(f"/proc/{pid}/cwd")
    os.umask(int(placeholder.status["Umask"], 8))
    if os.getsid(pid) == pid:
        os.setsid()
    else:
        os.setpgid(0, 0 if os.getpgid(pid) == pid else os.getpgid(pid))
    os.sched_setaffinity(0, os.sched_getaffinity(pid))
    os.setpriority(os.PRIO_PROCESS, 0, os.getpriority(os.PRIO_PROCESS, pid))
    for limit in (value for name, value in vars(resource).items() if name.startswith("RLIMIT_")):
        resource.setrlimit(limit, resource.prlimit(pid, limit))


def _copy_signals(status: dict[str, str]) -> None:
    def members(name: str) -> set[int]:
        return {number for number in signal.valid_signals() if int(status[name], 16) >> (number - 1) & 1}

    ignored = members("SigIgn")
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if number in ignored else default)
    signal.pthread_sigmask(signal.SIG_SETMASK, members("SigBlk"))


def _set_command_line(argv: list[str], env: dict[str, str]) -> None:
    """Replace ``/proc/self/cmdline`` and ``environ``, which tests use to find leftover processes."""
    arguments = b"".join(os.fsencode(word) + b"\0" for word in argv)
    both = arguments + b"".join(os.fsencode(f"{name}={text}") + b"\0" for name, text in env.items())
    start = _libc.malloc(len(both))
    ctypes.memmove(start, both, len(both))
    middle = start + len(arguments)
    end = start + len(both)
    # struct prctl_mm_map. All other addresses stay as they are; proc(5) numbers the fields of stat.
    stat = dict(enumerate(Path("/proc/self/stat").read_text().rpartition(")")[2].split(), 3))
    code_data_heap = [int(stat[field]) for field in (26, 27, 45, 46, 47)]
    heap_end = _libc.sbrk(ctypes.c_long(0))
    layout = struct.pack(
        "12QIi", *code_data_heap, heap_end, int(stat[28]), start, middle, middle, end, 0, 0, -1
    )
    _check(_libc.prctl(_PR_SET_MM, _PR_SET_MM_MAP, layout, len(layout), 0))


def _reset_interpreter(placeholder: Placeholder) -> None:
    """Redo what the interpreter and the preloaded modules derive from their process at start-up."""
    os.environ.clear()
    os.environ.update(placeholder.env)
    time.tzset()
    tempfile.tempdir = None
    sys.orig_argv = placeholder.argv
    first = placeholder.module_path()
    listed = first if "-P" in placeholder.command.flags else first[1:]
    sys.path[:] = first + [entry for entry in sys.path if entry not in listed]  # as ``site`` leaves it
    sys.path_importer_cache.clear()
    unbuffered = "-u" in placeholder.command.flags or bool(placeholder.env.get("PYTHONUNBUFFERED"))
    for fd, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        direct = unbuffered and fd > 0
        file = open(fd, "wb" if fd else "rb", buffering=0 if direct else -1, closefd=False)  # noqa: SIM115
        getattr(file, "raw", file).name = f"<{name}>"
        line_buffered = not unbuffered and (fd == 2 or file.isatty())
        stream = io.TextIOWrapper(file, old.encoding, old.errors, "\n", line_buffered, unbuffered)
        stream.mode = old.mode
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)
    # The module ``random`` reseeds itself after a fork. These two do not.
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()
    if "frogzmq" in sys.modules:
        sys.modules["frogzmq"]._imported_at = time.time()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()
        sys.modules["frogzmq"]._autoload()  # it looks for a launcher's variables


def _imitate_parent(launcher: int) -> None:
    """Make ``os.getppid`` return the launcher while that is alive, because a rank watches its parent."""
    own_pid = os.getpid()
    real = os.getppid
    os.getppid = lambda: launcher if os.getpid() == own_pid and _is_alive(launcher) else real()


def _install_hooks() -> None:
    """Run frogzmq's ``sitecustomize``, as the start of an interpreter would."""
    # A worker's job counts as a team once it imports this module, which no other preloaded one refers to.
    if sys.modules.pop("frogzmq.team.team", None):
        del sys.modules["frogzmq.team"].team
    c10d = sys.modules.get("torch.distributed.distributed_c10d")
    stock = c10d and c10d.init_process_group
    sys.modules.pop("sitecustomize", None)
    importlib.import_module("sitecustomize")
    if c10d and (package := sys.modules["torch.distributed"]).init_process_group is stock:
        package.init_process_group = c10d.init_process_group  # as if it had been imported after the hooks


def _run(command: forked.Command, cwd: str) -> None:
    """Run a command as ``__main__``, and report an uncaught exception as the interpreter does."""
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    module.__builtins__ = builtins
    sys.argv = [command.mode or command.target, *command.arguments]
    if os.fspath(STARTUP) in sys.path:
        _install_hooks()
    try:
        if command.mode == "-m":
            runpy._run_module_as_main(command.target)
        elif command.mode == "-c":
            exec(compile(command.target, "<string>", "exec", dont_inherit=True), vars(module))
        else:
            module.__file__ = path = os.path.join(cwd, command.target)
            module.__loader__ = importlib.machinery.SourceFileLoader("__main__", path)
            exec(compile(Path(path).read_bytes(), path, "exec", dont_inherit=True), vars(module))
    except SystemExit:
        raise
    except BaseException as error:
        hook = sys.excepthook
        trace = error.__traceback__.tb_next
        # The interpreter calls the hook and chooses the exit code. The server's frames are left out.
        sys.excepthook = lambda kind, value, _: hook(kind, value.with_traceback(trace), trace)
        raise
