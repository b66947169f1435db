"""Stands in for several Debian machines on one network, so that a recipe's `ssh` commands run unchanged.

A host is a copy of the root directory in a network namespace. `systemctl` starts a unit's command as its user.
"""

import os
from pathlib import Path

from containers import PATH, inside, overlay
from harness import wait_until
from programs import Programs, run

NETWORK = "10.74.0"

SSH = """#!/bin/sh
host=$(dirname "$0")/${{1#root@}}
shift
exec nsenter --target "$(cat "$host.pid")" --net chroot "$host/root" env -i PATH={path} sh -c "$*"
"""

SYSTEMCTL = """#!/bin/sh -e
test "$1 $2" = "enable --now"
unit=/lib/systemd/system/$3.service
user=$(sed -n 's/^User=//p' "$unit")
setpriv --reuid "$user" --regid "$user" --clear-groups $(sed -n 's/^ExecStart=//p' "$unit") \\
    </dev/null >>"/var/log/$3.log" 2>&1 &
echo $! >"/run/$3.pid"
"""


class Hosts:
    """The test's own namespace is the operator's machine. It has the address `own`, and `ssh` is in `directory`."""

    def __init__(self, directory: Path, programs: Programs, names: list[str]) -> None:
        self.directory, self.own = directory, f"{NETWORK}.1"
        self.addresses = {name: f"{NETWORK}.{number}" for number, name in enumerate(names, 2)}
        self.table = "".join(f"{address} {name}\n" for name, address in self.addresses.items())
        directory.mkdir()
        write_program(directory / "ssh", SSH.format(path=PATH))
        run("ip", "link", "add", "lan", "up", "type", "bridge")
        run("ip", "address", "add", f"{self.own}/24", "dev", "lan")
        self.roots = {name: self._add(name, programs) for name in names}

    def _add(self, name: str, programs: Programs) -> Path:
        root = overlay(self.directory / name)
        (root / "dev/stdin").symlink_to("/proc/self/fd/0")
        with (root / "etc/hosts").open("a") as hosts:
            hosts.write(self.table)
        write_program(inside(root, "/usr/local/bin/systemctl"), SYSTEMCTL)
        pid = self.directory / f"{name}.pid"
        programs.start(name, ["unshare", "--net", "sh", "-c", f"echo $$ >{pid}; exec sleep infinity"])
        holder = wait_until(lambda: pid.read_text().strip() if pid.exists() else None, 120)
        run("ip", "link", "add", f"to{holder}", "up", "master", "lan", "type", "veth", "peer", "eth0", "netns", holder)
        address = f"ip address add {self.addresses[name]}/24 dev eth0"
        self.ssh(name, f"ip link set lo up && ip link set eth0 up && {address}")
        return root

    def ssh(self, name: str, command: str) -> str:
        return run(self.directory / "ssh", name, command)

    def kill(self, name: str) -> None:
        """Kills a host's broker."""
        pid = self.roots[name] / "run/millpond.pid"
        if pid.exists():
            run("sh", "-c", f"kill -KILL {int(pid.read_text())} || true")
            pid.unlink()

    def close(self) -> None:
        """Also prints the end of each broker's log, which pytest shows after a failure."""
        for name, root in self.roots.items():
            self.kill(name)
            log = root / "var/log/millpond.log"
            print(f"--- {name}\n{log.read_text()[-3000:] if log.exists() else ''}")
            run("umount", "--lazy", self.directory / name)
        run("ip", "link", "delete", "lan")


def write_program(path: Path, text: str) -> None:
    path.write_text(text)
    os.chmod(path, 0o755)
