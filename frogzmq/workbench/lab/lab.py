"""A layout brought up: a namespace for each host, the links between them, and a note of what was made.

The note (a JSON file in ``STATE``) is written before anything is made, so that ``take_down`` can remove
what a killed command left behind.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import FrameType, TracebackType

from frogzmq.config import as_settings
from frogzmq.errors import ConfigError
from frogzmq.files import read_json, write_whole
from frogzmq.workbench.lab.emulator import Emulator, LabError
from frogzmq.workbench.lab.layout import MTU, Congestion, Layout

STATE = Path("/run/frogzmq-lab")
TOOL_S = 20.0
END_S = 3.0
DEVICE = "frog0"
"""Every machine's device on the first network, as the emulator calls it; "frog1" is that on the next one."""
HOSTS = Path("/etc/netns")
"""Below it, in a folder for each namespace, `ip netns exec` finds the files that replace those in /etc."""
AS = ("unshare", "--uts", "sh", "-c", 'echo "$0" > /proc/sys/kernel/hostname && exec "$@"')
"""With a name behind it: run the rest on a machine of that name."""
_ALLOWED = Path("/proc/sys/net/ipv4/tcp_allowed_congestion_control")
_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,39}")


@dataclass
class LabNote:
    """What a lab consists of."""

    name: str
    layout: str
    namespaces: list[str] = field(default_factory=list)
    emulator: int = 0
    """Pid of the first network's emulator, 0 while there is none."""
    networks: dict[str, int] = field(default_factory=dict)
    """The other networks, with their emulators' pids."""

    @property
    def folder(self) -> Path:
        return STATE / self.name

    @property
    def control(self) -> Path:
        return self.folder / "control"

    @property
    def emulators(self) -> list[tuple[Path, int]]:
        """Every emulator: its socket, and its pid if that is known."""
        others = [(self.control_of(name), pid) for name, pid in self.networks.items()]
        return [(self.control, self.emulator), *others]

    def control_of(self, network: str) -> Path:
        return self.folder / f"control-{network}"

    @property
    def now(self) -> Layout:
        path = self.folder / "layout.json"
        return as_settings(str(path), read_json(path, "layout"), Layout)

    def become(self, layout: Layout) -> None:
        """Give the links of the running lab other values, and note them."""
        if len(layout.hosts) != len(self.namespaces):
            hosts = len(layout.hosts)
            raise ConfigError(
                f"{hosts} hosts are too many or few: lab {self.name} has {len(self.namespaces)}"
            )
        if [network.name for network in layout.networks] != list(self.networks):
            names = ", ".join(self.networks) or "one only"
            raise ConfigError(f"lab {self.name} has other networks: {names}")
        Emulator(self.control).apply(layout)
        for name in self.networks:
            Emulator(self.control_of(name)).apply(layout.links(name))
        write_whole(self.folder / "layout.json", json.dumps(layout.written()), "layout")

    def write(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        write_whole(self.folder / "note.json", json.dumps(asdict(self)), "note of the lab")


def refusal() -> str:
    """Why no lab can be made here; empty where one can."""
    if os.geteuid() != 0:
        return "network namespaces and TUN devices need root; run it with sudo"
    if not Path("/dev/net/tun").exists():
        return "this kernel has no /dev/net/tun"
    if shutil.which("ip") is None:
        return "the `ip` command is missing; install iproute2"
    return ""


def notes() -> list[LabNote]:
    """Every lab that is up, or was left behind."""
    found = []
    for path in sorted(STATE.glob("*/note.json")):
        try:
            found.append(LabNote(**json.loads(path.read_text())))
        except (OSError, ValueError, TypeError):
            continue  # half-written by a command that was killed: it had made nothing yet
    return found


class Lab:
    """A lab of one layout; a context manager that removes it whatever happens.

    ``name``: what ``frogzmq lab down`` and ``set`` call it. ``seed`` decides which packets are lost.
    """

    def __init__(
        self, layout: Layout, name: str, *, congestion: Congestion | None = None, seed: int = 1
    ) -> None:
        if not _NAME.fullmatch(name):
            raise ConfigError(f"{name!r} cannot name a lab; use small letters, digits and dashes, at most 40")
        self.layout = layout
        self.seed = seed
        self.congestion = congestion or layout.congestion
        self.note = LabNote(name, layout.about)
        self.emulator = Emulator(self.note.control)
        self._processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Lab:
        refused = refusal()
        if refused:
            raise ConfigError(f"no lab can be made here: {refused}")
        if any(note.name == self.note.name for note in notes()):
            name = self.note.name
            raise ConfigError(f"a lab called {name!r} is up already; end it with `frogzmq lab down {name}`")
        try:
            self._build()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Remove everything that belongs to the lab."""
        take_down(self.note)
        for process in self._processes:
            process.wait(END_S)

    def _build(self) -> None:
        stem = f"fl{secrets.token_hex(3)}"
        self.note.namespaces = [f"{stem}-{host.name}" for host in self.layout.hosts]
        self.note.networks = {network.name: 0 for network in self.layout.networks}
        self.note.write()
        allow(self.congestion)
        for space in self.note.namespaces:
            _tool("ip", "netns", "add", space)
            _tool("ip", "-n", space, "link", "set", "lo", "up")
            setting = f"net.ipv4.tcp_congestion_control={self.congestion}"
            _tool("ip", "netns", "exec", space, "sysctl", "-q", "-w", setting)
        self.emulator, self.note.emulator = self._join(0, self.note.control, MTU, self.note.namespaces)
        for number, network in enumerate(self.layout.networks, 1):
            on = zip(self.note.namespaces, self.layout.on(network.name), strict=True)
            spaces = [space if there else "-" for space, there in on]
            control = self.note.control_of(network.name)
            _, self.note.networks[network.name] = self._join(number, control, network.mtu, spaces)
        self.note.write()
        self._name()
        self.note.become(self.layout)

    def _join(self, number: int, control: Path, mtu: int, spaces: Sequence[str]) -> tuple[Emulator, int]:
        """Join hosts to network ``number``; its emulator, and the pid of that."""
        log = self.note.folder / f"{control.name.replace('control', 'emulator')}.log"
        emulator, process = Emulator.start(control, spaces, self.seed, log, number)
        self._processes.append(process)
        for host, space in enumerate(spaces):
            if space != "-":
                device = f"frog{number}"
                _tool("ip", "-n", space, "link", "set", device, "mtu", str(mtu), "txqueuelen", "10000", "up")
                _tool("ip", "-n", space, "address", "add", f"10.77.{number}.{host + 1}/24", "dev", device)
        return emulator, process.pid

    def _name(self) -> None:
        """Let machines know each other by name: ``seattle-1``, or ``seattle-1.vpn`` on another network."""
        rows = ["127.0.0.1 localhost"]
        for number, host in enumerate(self.layout.hosts):
            names = {self.address(number): host.name}
            names |= {
                self.address(number, network): f"{host.name}.{network}"
                for network in self.note.networks
                if self.layout.on(network)[number]
            }
            rows += [f"{address} {name}" for address, name in names.items()]
            rows += [
                f"::ffff:{address} {name}.lab" for address, name in names.items()
            ]  # as torch's store asks
        for space in self.note.namespaces:
            (HOSTS / space).mkdir(parents=True)
            (HOSTS / space / "hosts").write_text("\n".join([*rows, ""]))

    def address(self, number: int, network: str | None = None) -> str:
        """Address of a host on the first network, or on another one."""
        place = list(self.note.networks).index(network) + 1 if network else 0
        return f"10.77.{place}.{number + 1}"

    def pids(self, number: int) -> list[int]:
        """The processes on a host."""
        return _pids(self.note.namespaces[number])

    def command(self, number: int, command: Sequence[str]) -> list[str]:
        """``command`` on a host, in the process that is started."""
        name = self.layout.hosts[number].name
        return ["ip", "netns", "exec", self.note.namespaces[number], *AS, name, *command]


def end_on_signals() -> None:
    """Have SIGTERM and SIGHUP end a command as Ctrl-C does, so that its lab is removed.

    Ctrl-C works from then on where a shell's ``&`` had it ignored; a hang-up that ``nohup`` ignores stays so.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    minded = [n for n in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(n) != signal.SIG_IGN]

    def end(number: int, frame: FrameType | None) -> None:
        for other in minded:  # a closed terminal tells twice, and the second time must not stop the clean-up
            signal.signal(other, lambda number, frame: None)
        raise KeyboardInterrupt

    for number in minded:
        signal.signal(number, end)


def allow(congestion: str) -> None:
    """Let namespaces choose a congestion control: the kernel keeps one list for all."""
    allowed = _ALLOWED.read_text().split()
    if congestion not in allowed:
        try:
            _ALLOWED.write_text(" ".join([*allowed, congestion]))
        except OSError as error:
            raise ConfigError(f"this kernel does not offer {congestion}: {error.strerror}") from None


def take_down(note: LabNote) -> None:
    """End what runs in a lab, and remove it. Idempotent; what is gone already is no error."""
    for space in note.namespaces:
        _end(_pids(space))
    for control, pid in note.emulators:
        if pid and _is_ours(control, pid):
            _end([pid])
        elif control.exists():  # the command was killed before it had noted the pid
            with suppress(LabError):
                Emulator(control).quit()
    for space in note.namespaces:
        subprocess.run(["ip", "netns", "delete", space], capture_output=True, timeout=TOOL_S, check=False)
        shutil.rmtree(HOSTS / space, ignore_errors=True)
    shutil.rmtree(note.folder, ignore_errors=True)


def _is_ours(control: Path, pid: int) -> bool:
    """Whether an emulator's pid is still the emulator's."""
    try:
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return False
    return os.fsencode(control) in words


def _pids(space: str) -> list[int]:
    done = subprocess.run(
        ["ip", "netns", "pids", space], capture_output=True, text=True, timeout=TOOL_S, check=False
    )
    return [int(word) for word in done.stdout.split()]


def _end(pids: Sequence[int]) -> None:
    """SIGTERM, and SIGKILL for what is still there ``END_S`` later."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        for pid in pids:
            try:
                os.kill(pid, number)
            except ProcessLookupError:
                pass
        until = time.monotonic() + END_S
        while time.monotonic() < until:
            pids = [pid for pid in pids if _runs(pid)]
            if not pids:
                return
            time.sleep(0.02)


def _runs(pid: int) -> bool:
    try:  # a zombie has ended; its parent just has not looked
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


def _tool(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, timeout=TOOL_S, check=False)
    if done.returncode:
        raise LabError(f"{' '.join(command)}: {done.stderr.strip()}")
