"""A router updates a real SGLang that has a separate drafter, also from a checkpoint that only the engine can read."""

import os
import shutil
from types import SimpleNamespace
from unittest import mock

import pytest

import kvferry
from tests.fakes import verify
from tests.sglang.support.models import build_eagle_flags
from tests.sglang.support.servers import ADMIN_KEY, Servers
from tests.support.training_loop import Checkpoints, add_to_hub, draw_prompt, remove_layer, roll_out, wait_for_version

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def rig(tmp_path_factory, model):
    directory = tmp_path_factory.mktemp("drafter")
    hub = directory / "hub"
    with Servers(directory, model) as servers, mock.patch.dict(os.environ, SGLANG_ADMIN_API_KEY=ADMIN_KEY):
        router = servers.start_router("router", f"--admin-key={verify.ADMIN_KEY}")
        options = {"router": router, "KVFERRY_ADMIN_KEY": verify.ADMIN_KEY, "HF_HUB_CACHE": str(hub)}
        servers.start_instance("plain", "both", *build_eagle_flags(directory, "EAGLE3"), has_store=True, **options).wait()
        yield SimpleNamespace(url=router.wait().url, checkpoints=Checkpoints(directory), hub=hub)


def check_serves(rig, version):
    wait_for_version(rig.url, version, 1)
    rollout = roll_out(rig.url, draw_prompt(0))
    assert rollout.versions == [version]
    rig.checkpoints.check(rollout)


@pytest.mark.parametrize("source", ["checkpoint", "handle"])
def test_update_leaves_a_separate_drafter_alone(rig, source):
    path = rig.checkpoints.create(source)
    with kvferry.Client() as trainer:
        handle = trainer.publish_weights(source, rig.checkpoints.models[source].state_dict())
        verify.call(rig.url, "UpdateWeights", version=source, **{source: handle if source == "handle" else path})
    check_serves(rig, source)


def test_checkpoint_on_the_hub_is_checked_while_it_loads(rig):
    verify.call(rig.url, "UpdateWeights", version="whole", checkpoint=add_to_hub(rig.hub, rig.checkpoints.create("whole")))
    partial = rig.checkpoints.create("partial")
    remove_layer(partial)
    with pytest.raises(AssertionError, match="it lacks the tensor"):
        verify.call(rig.url, "UpdateWeights", version="partial", checkpoint=add_to_hub(rig.hub, partial))
    check_serves(rig, "whole")


def test_instance_without_weight_files_loads_a_checkpoint_and_notices_skipped_tensors(tmp_path, model):
    bare = shutil.copytree(model, tmp_path / "bare", ignore=shutil.ignore_patterns("*.safetensors"))
    with Servers(tmp_path, bare) as servers, mock.patch.dict(os.environ, SGLANG_ADMIN_API_KEY=ADMIN_KEY):
        router = servers.start_router("router", f"--admin-key={verify.ADMIN_KEY}")
        flags = ("--load-format=dummy", "--weight-version=dummy")
        servers.start_instance("plain", "both", *flags, router=router, KVFERRY_ADMIN_KEY=verify.ADMIN_KEY).wait()
        rig = SimpleNamespace(url=router.wait().url, checkpoints=Checkpoints(tmp_path))
        wait_for_version(rig.url, "dummy", 1)
        verify.call(rig.url, "UpdateWeights", version="first", checkpoint=rig.checkpoints.create("first"))
        check_serves(rig, "first")

        rig.checkpoints.create("second")
        tensors = rig.checkpoints.models["second"].state_dict()
        wrapped = {f"pretrained_model.{name}": tensor for name, tensor in tensors.items()}
        with kvferry.Client() as trainer:
            with pytest.raises(AssertionError, match="has read none of its tensors"):
                verify.call(rig.url, "UpdateWeights", version="wrapped", handle=trainer.publish_weights("wrapped", wrapped))
            check_serves(rig, "first")
            verify.call(rig.url, "UpdateWeights", version="second", handle=trainer.publish_weights("second", tensors))
        check_serves(rig, "second")
