"""Builds the router, sidecar and worker images, and runs compose.yaml from them. Only Redis comes from the host."""

import contextlib
import os
import tempfile
from pathlib import Path

import pytest

from tests.system.deploy.compose import check_project, read_instruction
from tests.system.deploy.images import Builder

TARGETS = ("router", "daemon", "worker")
pytestmark = pytest.mark.timeout(3600)


@pytest.fixture(scope="module")
def images():
    if os.geteuid() != 0:
        pytest.skip("building images needs root")
    # pytest's own temporary directories outlive the run, and these are several GB.
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(Builder(Path(folder))) as builder:
        yield {target: builder.build(target) for target in TARGETS}


@pytest.fixture
def execute(runtime, images):
    """Return a function that runs a command in an image, as its user, and returns the output."""
    runtime.images = images

    def run(target, *command, capabilities=()):
        settings = {"address": runtime.add_host(target), "env": {}, "mounts": {}, "is_read_only": True}
        container = runtime.create_container(target, target=target, uid=10001, gid=10001, capabilities=capabilities, **settings)
        result = container.execute(command)
        assert result.returncode == 0, result.stderr
        return result.stdout

    return run


def test_compose_services_serve_a_hand_off(runtime, images, model):
    runtime.images = images
    check_project(runtime, model, "compose.yaml")


@pytest.mark.parametrize("target", TARGETS)
def test_image_runs_as_a_user_without_a_compiler(images, target):
    image = images[target]
    assert image.config["User"] == "10001"
    assert image.config["Entrypoint"] == read_instruction(target, "ENTRYPOINT")
    assert image.config["Healthcheck"]["Test"][1:] == read_instruction(target, "HEALTHCHECK")
    assert not (image.root / "usr/bin/g++").exists()
    # A new volume inherits the owner of its mount point.
    assert {(image.root / path).stat().st_uid for path in ("run/kvferry", "var/lib/kvferry/models")} == {10001}


def test_sidecar_has_the_native_core_and_pyverbs(execute):
    script = """
from kvferry.native import _core
from kvferry.transfer.verbs.binding import load
print(hasattr(_core, "connect_verbs"), load() is not None)
"""
    assert execute("daemon", "python", "-c", script) == "True True\n"


def test_sidecar_keeps_an_added_ipc_lock_capability(execute):
    launcher = ("setpriv-ipc-lock", "--inh-caps=+ipc_lock", "--ambient-caps=+ipc_lock")
    status = execute("daemon", *launcher, "cat", "/proc/self/status", capabilities=["IPC_LOCK"])
    assert "CapEff:\t0000000000004000" in status
