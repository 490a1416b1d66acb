"""A laptop and workstations on a simulated LAN, each with a real sshd and an unprivileged user ``me``.

    with SshLab(names=["ws1"], wheels=directory) as lab:
        assert lab.laptop.run("ssh", "me@ws1", "hostname").strip() == "ws1"

Requires root, but changes no account or configuration of the host. Bind mounts are read-only and exist only
in the machines' mount namespaces, so removing the lab's directory cannot delete anything through them.
"""

from __future__ import annotations

import functools
import json
import os
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from importlib import metadata
from pathlib import Path
from typing import Any

import psutil
from support.installation import fake_systemd
from support.networks.netns import Lan, netns_unavailable_reason
from support.running.waiting import DEADLINE_S, wait_until

from frogzmq.workbench.lab import namespaces
from frogzmq.workbench.lab.namespaces import run_command

SSHD = "/usr/sbin/sshd"
SYSTEM_PYTHON = "/usr/bin/python3"  # other users may be unable to read the tests' own interpreter
PYTHON_VERSION = sysconfig.get_python_version()
SITE_PACKAGES = Path(sysconfig.get_path("purelib"))
GLOBAL_INSTALLER_SETTINGS = ("/etc/pip.conf", "/etc/xdg/pip/pip.conf", "/etc/uv/uv.toml")
DISK_BYTES = 8 << 30
LAZY_GC = Path(__file__).parents[1] / "running/lazy_gc.pth"


@functools.cache
def ssh_lab_unavailable_reason() -> str:
    """Return why an ``SshLab`` cannot be created here, or an empty string if it can."""
    for program in (SSHD, SYSTEM_PYTHON, "ssh", "ssh-keygen", "nsenter", "nft"):
        if not shutil.which(program):
            return f"{program} is not installed"
    check = f"import ensurepip, sys; assert sys.version_info[:2] == {sys.version_info[:2]}"
    if subprocess.run([SYSTEM_PYTHON, "-Ic", check], capture_output=True, check=False).returncode:
        return f"{SYSTEM_PYTHON} must be Python {PYTHON_VERSION}, with python3-venv"
    return netns_unavailable_reason()


def _create_key(path: Path) -> str:
    """Write a private key to ``path``, and return the line with its public key."""
    run_command("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "lab", "-f", str(path))
    return path.with_suffix(".pub").read_text()


class SshLab:
    """A ``laptop`` that can log in to the machines in ``names``. Everything is removed on exit.

    Each user's pip installs only from ``wheels``, which must be world-readable, though its parents need not
    be. The machines see it at ``lab.wheels``, including wheels that are added later.
    """

    def __init__(self, names: Sequence[str] = ("ws1", "ws2"), *, wheels: Path) -> None:
        self.names = ("laptop", *names)
        self._wheel_source = wheels.resolve()
        self._machines: dict[str, Machine] = {}
        assert wheels.stat().st_mode & 0o005 == 0o005, (
            f"Only its owner can read {wheels}. Use a subdirectory."
        )

    def __enter__(self) -> SshLab:
        with ExitStack() as cleanup:
            self.root = Path(tempfile.mkdtemp(prefix="frog-", dir="/var/tmp"))  # machines have their own /tmp
            cleanup.callback(shutil.rmtree, self.root)
            self.root.chmod(0o755)
            self.wheels = self.root / "wheels"
            self.mounts = {
                self.wheels: self._wheel_source,
                self.root / "packages": SITE_PACKAGES,
                self.root / "scripts": Path(sysconfig.get_path("scripts")),
            }
            for mount_point in self.mounts:
                mount_point.mkdir()
            self.lan = cleanup.enter_context(Lan(len(self.names)))
            for number, name in enumerate(self.names):
                self._machines[name] = Machine(self, number, cleanup)
                self[name].power_on()
            self.laptop = self["laptop"]
            self._authorize_laptop()
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def __getitem__(self, name: str) -> Machine:
        return self._machines[name]

    def _authorize_laptop(self) -> None:
        public_key = _create_key(self.root / "user_key")
        known_hosts = ""
        for machine in self._machines.values():
            machine.write(".ssh/authorized_keys", public_key)
            known_hosts += f"{machine.name},{machine.address} {machine.host_key}"
        self.laptop.write(".ssh/known_hosts", known_hosts)
        self.laptop.write(".ssh/id_ed25519", (self.root / "user_key").read_text(), mode=0o600)
        self.laptop.write(".ssh/config", "Host *\n  IdentityFile ~/.ssh/id_ed25519\n  UpdateHostKeys no\n")


class Machine:
    """One machine of an ``SshLab``. Paths under ``home`` are the same for the machine and for the test."""

    def __init__(self, lab: SshLab, number: int, cleanup: ExitStack) -> None:
        self._lab = lab
        self._namespace = lab.lan.name(number)
        self._children: list[subprocess.Popen[str]] = []
        self._sshd: subprocess.Popen[bytes] | None = None
        self.name = lab.names[number]
        self.address = lab.lan.address(number)
        # No two existing namespaces have the same inode, so concurrent labs never share a uid.
        self.uid = 2_000_000 + os.stat(f"/run/netns/{self._namespace}").st_ino % (1 << 28)
        self._root = lab.root / self.name
        self.home = self._root / "home"
        self.bin = self._root / "bin"
        """The first directory on the user's PATH."""
        self.sudo_calls = self._root / "state/sudo-calls"
        """A file with a line for each call of ``sudo``. It exists only after the first call."""
        self.sshd_log = self._root / "sshd.log"
        self._env = {
            "HOME": str(self.home),
            "USER": "me",
            "LOGNAME": "me",
            "PATH": f"{self.bin}:/usr/bin:/bin",
            "XDG_RUNTIME_DIR": f"/run/user/{self.uid}",
            "LANG": "C.UTF-8",
            "COLUMNS": "200",
            "TEST_LAZY_GC": "1",
        }
        (self._root / "etc").mkdir(parents=True)
        for directory in (self.home, self.bin, self.sudo_calls.parent):
            self._make_directory(directory)
        options = f"size={DISK_BYTES},mode=700,uid={self.uid},gid={self.uid}"
        run_command("mount", "-t", "tmpfs", "-o", options, "tmpfs", str(self.home))
        cleanup.callback(run_command, "umount", "--lazy", str(self.home))
        cleanup.callback(self._close)
        self.host_key = _create_key(self._root / "host_key")
        self._configure()

    def _configure(self) -> None:
        hosts = [f"{Lan.address(number)} {name}" for number, name in enumerate(self._lab.names)]
        files = {
            "etc/hosts": ["127.0.0.1 localhost", *hosts],
            "etc/machine-id": [secrets.token_hex(16)],
            "etc/nsswitch.conf": ["passwd: files", "group: files", "hosts: files"],
            "etc/passwd": [
                "root:*:0:0::/root:/usr/sbin/nologin",
                "sshd:*:65534:65534::/run/sshd:/usr/sbin/nologin",
                f"me:*:{self.uid}:{self.uid}::{self.home}:/bin/bash",
            ],
            "etc/group": ["root:*:0:", "tty:*:5:", f"me:*:{self.uid}:"],
            "etc/profile": [],  # the host's may replace the PATH
            "empty": [],
            "sshd_config": [
                f"HostKey {self._root}/host_key",
                "AddressFamily inet",
                "AllowUsers me",
                "PasswordAuthentication no",
                "KbdInteractiveAuthentication no",
                "Subsystem sftp internal-sftp",
                "SetEnv " + " ".join(f"{name}={value}" for name, value in self._env.items()),
            ],
        }
        for name, lines in files.items():
            (self._root / name).write_text("\n".join(lines) + "\n")
        self.write(".config/pip/pip.conf", f"[global]\nno-index = true\nfind-links = {self._lab.wheels}\n")
        self.write(self.bin / "sudo", f'#!/bin/sh\necho "$*" >> {self.sudo_calls}\nexit 1\n', mode=0o755)

    def _close(self) -> None:
        self.power_off()
        for child in self._children:
            with suppress(BrokenPipeError), child:  # closes the pipes and waits
                child.kill()

    def start(
        self,
        *command: str | Path,
        cwd: str | Path = ".",
        env: Mapping[str, str] | None = None,
        **options: Any,
    ) -> subprocess.Popen[str]:
        """Start a command as the user, without a terminal. Its stdout and stderr share a pipe.

        ``cwd`` is relative to the home, ``env`` adds to the user's environment, and ``options`` go to Popen.
        """
        assert self._sshd, f"{self.name} is off."
        enter = [shutil.which("nsenter"), f"--target={self._sshd.pid}", "--net", "--mount", "--uts"]
        user = [f"--setuid={self.uid}", f"--setgid={self.uid}"]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        child = subprocess.Popen(
            [*enter, *user, "/usr/bin/env", f"--chdir={self.home / cwd}", *command],
            env={**self._env, **(env or {})},
            text=True,
            start_new_session=True,
            **(streams | options),
        )
        self._children.append(child)
        return child

    def run(
        self, *command: str | Path, code: int | None = 0, timeout: float = DEADLINE_S, **options: Any
    ) -> str:
        """Run a command like ``start``, check its exit ``code`` (None accepts any), and return its output."""
        child = self.start(*command, **options)
        description = f"`{shlex.join(map(str, command))}` on {self.name}"
        try:
            output = child.communicate(timeout=timeout)[0]
        except subprocess.TimeoutExpired as error:
            with suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            output = (error.output or b"").decode(errors="replace")
            raise AssertionError(f"{description} timed out after {timeout:g} s:\n{output}") from None
        assert code in (None, child.returncode), f"{description} exited with {child.returncode}:\n{output}"
        return output

    def write(self, relative_path: str | Path, text: str, mode: int = 0o644) -> Path:
        """Write a file in the home, and return its path. The user owns it and any new directories."""
        path = self.home / relative_path
        self._make_directory(path.parent)
        path.write_text(text)
        path.chmod(mode)
        os.chown(path, self.uid, self.uid)
        return path

    def _make_directory(self, path: Path) -> None:
        if not path.exists():
            self._make_directory(path.parent)
            path.mkdir(mode=0o755)
            os.chown(path, self.uid, self.uid)

    def processes(self) -> list[psutil.Process]:
        """Return the user's running processes."""
        return [process for process in self._all_processes() if process.info["uids"].real == self.uid]

    def _all_processes(self) -> list[psutil.Process]:
        pids = set(namespaces.pids(self._namespace))
        return [process for process in psutil.process_iter(["name", "uids"]) if process.pid in pids]

    def power_on(self) -> None:
        """Start sshd with an empty ``/tmp``, ``/run`` and ``/dev/shm``. No service of the user starts."""
        assert not self._sshd, f"{self.name} is already on."
        mounts = self._lab.mounts | {Path("/etc", file.name): file for file in (self._root / "etc").iterdir()}
        mounts |= {Path(name): self._root / "empty" for name in GLOBAL_INSTALLER_SETTINGS}
        steps = [
            shlex.join(["mount", "-n", "-o", "bind,ro", str(source), str(target)])
            for target, source in mounts.items()
            if target.exists()
        ]
        steps += [
            "mount -n -t tmpfs tmpfs /tmp",
            "mount -n -t tmpfs tmpfs /dev/shm",
            "mount -n -t tmpfs -o mode=755 tmpfs /run",
            "install -d /run/sshd",
            f"install -d -m 700 -o me -g me /run/user/{self.uid}",
            "ip link set eth0 up",
            f"exec {SSHD} -D -e -f {self._root}/sshd_config",
        ]
        boot = ["unshare", "--mount", "--propagation", "private", "sh", "-ec", "\n".join(steps)]
        with self.sshd_log.open("w") as log:
            sshd = self._sshd = subprocess.Popen(
                namespaces.command_in(self._namespace, boot, hostname=self.name),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        wait_until(
            lambda: "listening" in self.sshd_log.read_text() or sshd.poll() is not None, "sshd to listen"
        )
        assert sshd.poll() is None, self.sshd_log.read_text()

    def power_off(self) -> None:
        """Take the link down, so that no other machine is told, and kill all processes."""
        namespaces.ip(self._namespace, "link set eth0 down")
        _signal(self._all_processes(), signal.SIGSTOP)  # so that none reacts to the death of another
        if self._sshd:
            self._sshd.kill()
            self._sshd.wait()
            self._sshd = None

        def kill_remaining() -> bool:
            remaining = self._all_processes()
            _signal(remaining, signal.SIGKILL)
            return not remaining

        wait_until(kill_remaining, f"the processes of {self.name} to exit")

    def accept_only(self, *rules: str) -> None:
        """Drop the inbound connections that match none of these nftables rules, like a firewall or NAT."""
        accepted = "".join(f"{rule} accept; " for rule in ("iif lo", *rules))
        dropped = "tcp flags & (syn|ack) == syn drop; meta l4proto udp drop;"
        table = f"table inet t {{ chain c {{ type filter hook input priority 0; {accepted}{dropped} }}; }}"
        run_command("ip", "netns", "exec", self._namespace, "nft", f"flush ruleset; {table}")

    def configure_sshd(self, *lines: str, password: str = "") -> None:
        """Reboot with these settings. With a ``password``, a login needs both the key and that."""
        self.power_off()
        if password:
            lines += ("PasswordAuthentication yes", "AuthenticationMethods publickey,password")
            digest = subprocess.check_output(["openssl", "passwd", "-6", password], text=True).strip()
            users = self._root / "etc/passwd"
            users.write_text(users.read_text().replace("me:*:", f"me:{digest}:"))
        settings = self._root / "sshd_config"
        settings.write_text("\n".join([*lines, settings.read_text()]))
        self.power_on()

    def cut_connections(self) -> None:
        """Kill the session processes of this machine's sshd, but not its listener or the user's commands."""
        assert self._sshd, f"{self.name} is off."
        servers = [process for process in self._all_processes() if process.info["name"].startswith("sshd")]
        _signal([process for process in servers if process.pid != self._sshd.pid], signal.SIGKILL)

    def fill_disk(self, leave_bytes: int = 0) -> None:
        """Shrink the home until ``leave_bytes`` are free. Empty files and directories need no space."""
        # Shrinking fails if a process has written more since the measurement.
        wait_until(
            lambda: self._resize(shutil.disk_usage(self.home).used + leave_bytes), "the disk to shrink"
        )

    def free_disk(self) -> None:
        """Undo ``fill_disk``."""
        assert self._resize(DISK_BYTES)

    def _resize(self, size_bytes: int) -> bool:
        return subprocess.call(["mount", "-o", f"remount,size={size_bytes}", self.home]) == 0

    def use_fake_systemd(self) -> Path:
        """Put the programs of ``fake_systemd`` on the user's PATH, and return their state directory."""
        state = self._root / "state/systemd"
        self.write(state / "manager.json", json.dumps(self._env))
        script = shutil.copyfile(fake_systemd.__file__, self._root / "fake_systemd.py")
        for name in ("systemctl", "loginctl"):
            # Like real services, those that it starts are outside the caller's session.
            command = f"/usr/bin/setsid --wait {SYSTEM_PYTHON} -IS {script} {state} {name}"
            self.write(self.bin / name, f'#!/bin/sh\nexec {command} "$@"\n', mode=0o755)
        return state

    def make_environment(
        self, relative_path: str, wheel: Path | None = None, without: Iterable[str] = ()
    ) -> Path:
        """Create a virtual environment in the home, install ``wheel`` in it, and return its Python.

        It sees the tests' own packages read-only, except frogzmq and the distributions in ``without``.
        """
        environment = self.home / relative_path
        python = environment / "bin/python"
        self.run(SYSTEM_PYTHON, "-m", "venv", "--without-pip", environment)
        hidden = {file.parts[0] for name in ("frogzmq", *without) for file in metadata.files(name)}
        hidden.discard("__pycache__")
        links = self._root / f"packages-{secrets.token_hex(4)}"
        links.mkdir()
        for name in set(os.listdir(SITE_PACKAGES)) - hidden:
            (links / name).symlink_to(self._lab.root / "packages" / name)
        self.write(environment / f"lib/python{PYTHON_VERSION}/site-packages/lab.pth", f"{links}\n")
        self.write(environment / f"lib/python{PYTHON_VERSION}/site-packages/lazy_gc.pth", LAZY_GC.read_text())
        if "uv" not in hidden:
            (links / "bin").mkdir()  # uv looks for its binary here, next to its package
            (links / "bin/uv").symlink_to(self._lab.root / "scripts/uv")
        for entry in metadata.entry_points(group="console_scripts"):
            if entry.module.partition(".")[0] not in hidden:
                call = f"sys.exit(pkgutil.resolve_name('{entry.module}:{entry.attr}')())"
                script = f"#!{python}\nimport pkgutil, sys\nif __name__ == '__main__':\n    {call}\n"
                self.write(environment / "bin" / entry.name, script, mode=0o755)
        if wheel:
            readable_wheel = shutil.copyfile(wheel, links / wheel.name)
            pip = self._lab.root / "packages/pip/__pip-runner__.py"  # also works if pip is hidden
            self.run(python, pip, "install", "--no-deps", "--no-compile", readable_wheel)
            readable_wheel.unlink()
        return python


def _signal(processes: Iterable[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)
