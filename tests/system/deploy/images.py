"""Builds the Dockerfile's targets with Buildah, which needs root but neither a container engine nor an image registry."""

import ast
import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import httpx

from tests.system.deploy.runtime import ROOT

_BASE = "localhost/kvferry-base"


@dataclass(frozen=True)
class Image:
    """An unpacked image and its configuration."""

    root: Path
    config: dict

    @property
    def variables(self):
        return dict(entry.split("=", 1) for entry in self.config["Env"])


class Builder:
    """Keeps its images in ``folder``, and builds them on a minimal Debian 12 with this Python in /usr/local."""

    def __init__(self, folder):
        settings = folder / "storage.conf"
        driver = "overlay" if _supports_overlay(folder / "probe") else "vfs"
        settings.write_text(f'[storage]\ndriver = "{driver}"\ngraphroot = "{folder}/graph"\nrunroot = "{folder}/run"\n')
        self._env = os.environ | {"CONTAINERS_STORAGE_CONF": str(settings), "BUILDAH_ISOLATION": "chroot", "BUILDER": "buildah"}
        self._env |= {"REGISTRY": "", "TAG": "latest"}
        variables, volumes = _read_pip_settings()
        self._options = ["--pull-never", f"--build-arg=BASE={_BASE}", f"--build-arg=TORCH_INDEX={_find_torch_index()}", *volumes]
        if driver == "overlay":  # The targets then share their first stages. vfs would copy the whole tree for each instruction.
            self._options.append("--layers")
        container = self._run("from", "scratch")
        subprocess.run(["mmdebstrap", "--quiet", "--variant=minbase", "bookworm", folder / "base.tar"], check=True)
        self._run("add", container, folder / "base.tar", "/")
        if sys.base_prefix != "/usr":
            self._run("add", container, Path(sys.base_prefix).resolve(), "/usr/local")
        self._run("config", "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin", *variables, container)
        self._run("commit", "--rm", "--format=docker", container, _BASE)

    def build(self, target):
        subprocess.run([ROOT / "docker/build.sh", *self._options], env=self._env | {"TARGETS": target}, check=True)
        container = self._run("from", "--pull-never", f"kvferry-{target}")
        return Image(Path(self._run("mount", container)), json.loads(self._run("inspect", container))["Docker"]["config"])

    def close(self):
        """Unmount the images."""
        self._run("rm", "--all")

    def _run(self, *arguments):
        return subprocess.check_output(["buildah", *arguments], env=self._env, text=True).strip()


def _supports_overlay(folder):
    """Return whether overlayfs can be mounted in ``folder``. Inside a container, it usually cannot."""
    command = ["buildah", "--storage-driver=overlay", f"--root={folder}/graph", f"--runroot={folder}/run", "info"]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def _read_pip_settings():
    """Return the ``--env`` and ``--volume`` options with which pip in a build uses this host's index, CA and local wheels."""
    lines = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True).splitlines()
    settings = {}
    for key, _, value in sorted((line.partition("=") for line in lines), key=lambda parts: parts[0].startswith(":env:")):
        if (name := key.rpartition(".")[2]) in ("index-url", "cert", "find-links", "default-timeout"):
            settings[name] = ast.literal_eval(value)
    paths = {name: value for name, value in settings.items() if value.startswith("/") and Path(value).exists()}
    settings |= {name: f"/mnt/{name}" for name in paths}
    variables = [f"--env=PIP_{name.upper().replace('-', '_')}={value}" for name, value in settings.items()]
    return variables, [f"--volume={path}:/mnt/{name}:ro" for name, path in paths.items()]


def _find_torch_index():
    """Return ``TORCH_INDEX`` if it is set and reachable, as the Makefile does. Otherwise pip's own index supplies torch."""
    index = os.environ.get("TORCH_INDEX", "")
    try:
        return index if index and httpx.get(f"{index}/torch/", timeout=10, follow_redirects=True).is_success else ""
    except httpx.TransportError:
        return ""
