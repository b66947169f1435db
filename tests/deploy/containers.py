"""Stands in for a container engine, so that the commands in deploy/ run unchanged.

The image is this machine's root directory with the Dockerfile's last stage applied to it. A container is a process in
that root, which is read-only apart from its volumes. All containers share loopback, with one address each.
"""

import json
import os
import shlex
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from harness import REPOSITORY
from programs import DEPLOY, Programs, run

PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def overlay(directory: Path) -> Path:
    """Mounts a copy-on-write view of the root directory below `directory`, and returns it."""
    directory.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=8g,mode=755", "tmpfs", directory)
    upper, work, root = directory / "upper", directory / "work", directory / "root"
    for part in (upper, work, root):
        part.mkdir()
    run("mount", "-t", "overlay", "-o", f"lowerdir=/,upperdir={upper},workdir={work}", "overlay", root)
    run("mount", "--bind", "/proc", root / "proc")
    for name in ("dev", "run"):
        run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", root / name)
    for device in ("null", "urandom"):
        (root / "dev" / device).touch()
        run("mount", "--bind", f"/dev/{device}", root / "dev" / device)
    (root / "dev/fd").symlink_to("/proc/self/fd")
    for name, text in {"hosts": "127.0.0.1 localhost\n", "resolv.conf": "nameserver 127.0.0.1\n"}.items():
        (root / "etc" / name).unlink(missing_ok=True)
        (root / "etc" / name).write_text(text)
    return root


def inside(root: Path, path: str) -> Path:
    # This link is absolute, so it would lead out of `root`.
    return root / path.replace("/var/run/", "/run/").lstrip("/")


@dataclass
class Container:
    """The surroundings of a command. `mounts` maps paths to their sources, and only those in `writable` can change."""

    root: Path
    user: str
    env: dict[str, str]
    mounts: dict[str, Path] = field(default_factory=dict)
    writable: set[str] = field(default_factory=set)

    def command(self, words: Sequence[str]) -> list[str]:
        """Returns the command that runs `words` in this container, as the same process."""
        steps = []
        for path, source in self.mounts.items():
            target = inside(self.root, path)
            target.parent.mkdir(parents=True, exist_ok=True)
            if not target.exists():
                (target.mkdir if source.is_dir() else target.touch)()
            steps.append(["mount", "--bind", "-o", "rw" if path in self.writable else "ro", str(source), str(target)])
        steps.append(["mount", "-o", "remount,bind,ro", str(self.root)])
        variables = [f"{name}={value}" for name, value in ({"PATH": PATH} | self.env).items()]
        steps.append(["exec", "chroot", f"--userspec={self.user}", str(self.root), "env", "-i", *variables, *words])
        return ["unshare", "--mount", "sh", "-ec", "\n".join(map(shlex.join, steps))]

    def run(self, *words: str) -> str:
        return run(*self.command(words))


class Image:
    """The image that the Dockerfile describes, with the binary under test in place of the one that it builds."""

    def __init__(self, root: Path, programs: Programs) -> None:
        self.root, self.programs = root, programs
        self.env: dict[str, str] = {}
        self.settings: dict[str, str] = {}
        self._hosts: dict[str, str] = {}
        last_stage = (DEPLOY / "docker/Dockerfile").read_text().split("\nFROM ")[-1]
        for line in last_stage.splitlines()[1:]:
            instruction, _, rest = line.partition(" ")
            if instruction == "RUN" and not rest.startswith("apt-get"):
                run("chroot", root, "sh", "-ec", rest)
            elif instruction == "COPY":
                *options, source, target = rest.split()
                shutil.copy(os.environ["MILLPOND_BINARY"] if options else REPOSITORY / source, inside(root, target))
            elif instruction == "ENV":
                name, value = rest.split("=")
                self.env[name] = value
            else:
                self.settings[instruction] = rest

    def words(self, instruction: str) -> list[str]:
        """Returns the command of an ENTRYPOINT, CMD or HEALTHCHECK instruction."""
        text = self.settings[instruction]
        return list(json.loads(text[text.index("[") :]))

    def address(self, host: str) -> str:
        """Returns the loopback address of a host, to which its name resolves from now on."""
        if host not in self._hosts:
            self._hosts[host] = f"127.0.0.{len(self._hosts) + 11}"
            with (self.root / "etc/hosts").open("a") as hosts:
                hosts.write(f"{self._hosts[host]} {host}\n")
        return self._hosts[host]

    def volume(self, name: str, path: str) -> Path:
        """Returns a named volume. A new one gets the owner that `path` has in the image."""
        volume = self.root.parent / f"volume-{name}"
        if not volume.exists():
            volume.mkdir()
            owner = inside(self.root, path).stat()
            os.chown(volume, owner.st_uid, owner.st_gid)
        return volume

    def container(self, env: Mapping[str, str]) -> Container:
        return Container(self.root, self.settings["USER"], self.env | dict(env))
