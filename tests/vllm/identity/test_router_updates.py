"""A router updates real vLLM without its development mode, and a user's mistake leaves no wrong answers and no outage."""

import contextlib
import math
import shutil

import httpx
import pytest
import pytest_asyncio
from safetensors.torch import load_file, save_file

import kvferry
from kvferry.common.protocol.wanted_weights import CONTROL_PATH
from tests.fakes import verify
from tests.fakes.vllm import router_process
from tests.support.tiny_models import tiny_llama, tiny_mimo
from tests.support.training_loop import Checkpoints, add_to_hub, draw_prompt, remove_layer, roll_out, wait_for_version, wait_until
from tests.vllm.support.installed import IS_OFFICIAL, PYTHON
from tests.vllm.support.servers import managed_config, ready, serving

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs vLLM: run make test-vllm"),
]


class Fleet:
    def __init__(self, folder, engine, router):
        self.checkpoints = Checkpoints(folder, head_dim=32)
        self.hub = folder / "hub"
        self.engine = engine
        self.router = router

    def update(self, version, **source):
        verify.call(self.router, "UpdateWeights", version=version, **(source or {"checkpoint": self.checkpoints.create(version)}))

    def check_serves(self, version):
        wait_for_version(self.router, version, 1)
        rollout = roll_out(self.router, draw_prompt(0))
        assert rollout.versions == [version]
        self.checkpoints.check(rollout)

    def read_cause(self):
        [instance] = verify.call(self.router, "ListInstances")["instances"]
        return instance.get("cause", "")


@contextlib.asynccontextmanager
async def start_fleet(folder, *flags, model=None, **variables):
    model = model or tiny_llama(folder / "original", head_dim=32)
    variables["KVFERRY_AUDIT_KEY"] = verify.AUDIT_KEY
    variables["HF_HUB_CACHE"] = str(folder / "hub")
    async with serving(model, folder / "vllm.log", managed_config("kv_both"), *flags, variables=variables) as engine:
        await ready([engine])
        async with router_process([engine], [engine], extra=[f"--admin-key={verify.ADMIN_KEY}"]) as router:
            yield Fleet(folder, engine, str(router.base_url).rstrip("/"))


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def fleet(tmp_path_factory):
    async with start_fleet(tmp_path_factory.mktemp("updates"), VLLM_SERVER_DEV_MODE="0") as started:
        yield started


@pytest_asyncio.fixture
async def development_fleet(tmp_path):
    async with start_fleet(tmp_path) as started:
        yield started


@pytest.mark.vllm_ci
def test_only_the_router_can_pause_and_update_the_instance(fleet):
    with httpx.Client(base_url=fleet.engine, trust_env=False) as http:
        assert http.post("/pause").status_code == 404
        assert http.post(CONTROL_PATH, json={"action": "pause"}).status_code == 403
        assert http.get("/is_paused").json() == {"is_paused": False}
    fleet.update("first")
    fleet.check_serves("first")


@pytest.mark.parametrize("source", ["checkpoint", "handle"])
def test_weights_that_lack_a_layer_are_refused(fleet, source):
    fleet.update(f"before {source}")
    partial = fleet.checkpoints.create(f"partial {source}")
    tensors = remove_layer(partial)
    with kvferry.Client() as trainer:
        fields = {"checkpoint": partial} if source == "checkpoint" else {"handle": trainer.publish_weights("partial", tensors)}
        with pytest.raises(AssertionError, match=r"cannot be loaded.*it lacks the tensor"):
            fleet.update("partial", **fields)
    fleet.check_serves(f"before {source}")


def test_checkpoint_on_the_hub_is_checked_after_it_has_loaded(development_fleet, tmp_path):
    fleet = development_fleet
    original = roll_out(fleet.router, draw_prompt(0))
    partial = fleet.checkpoints.create("partial")
    remove_layer(partial)
    # The engine itself would load a part of each larger tensor.
    larger = tiny_llama(tmp_path / "larger", seed=1, head_dim=32, intermediate_size=128)
    for checkpoint in (partial, larger):
        with pytest.raises(AssertionError, match="the update has failed"):
            fleet.update("bad", checkpoint=add_to_hub(fleet.hub, checkpoint))
        assert roll_out(fleet.router, draw_prompt(0)) == original
    fleet.update("whole", checkpoint=add_to_hub(fleet.hub, fleet.checkpoints.create("whole")))
    fleet.check_serves("whole")


@pytest_asyncio.fixture
async def dummy_fleet(tmp_path):
    async with start_fleet(tmp_path, "--load-format=dummy") as started:
        yield started


def test_instance_with_dummy_weights_loads_a_checkpoint_and_a_renamed_state_dict(dummy_fleet):
    fleet = dummy_fleet
    fleet.update("first")
    fleet.check_serves("first")
    tensors = load_file(f"{fleet.checkpoints.create('renamed')}/model.safetensors")
    wrapped = {f"pretrained_model.{name}": tensor for name, tensor in tensors.items()}
    renamed = {name.replace("model.", "model.language_model."): tensor for name, tensor in tensors.items()}
    with kvferry.Client() as trainer:
        with pytest.raises(AssertionError, match=r"cannot be loaded.*it lacks the tensor"):
            fleet.update("wrapped", handle=trainer.publish_weights("wrapped", wrapped))
        fleet.update("renamed", handle=trainer.publish_weights("renamed", renamed))
    fleet.check_serves("renamed")


@pytest_asyncio.fixture
async def mtp_fleet(tmp_path):
    flags = (
        '--speculative-config={"method":"mtp","num_speculative_tokens":1}',
        "--worker-extension-cls=tests.vllm.support.plugins.draft_extension.DraftExtension",
    )
    async with start_fleet(tmp_path, *flags, model=tiny_mimo(tmp_path / "original")) as started:
        yield started


@pytest.mark.skipif(not IS_OFFICIAL, reason="vLLM 0.32 reloads no drafter")
def test_handle_updates_an_mtp_drafter_if_it_has_its_tensors(mtp_fleet, tmp_path):
    def read_drafter():
        call = {"method": "sum_draft_parameter", "args": ["input_proj.weight"]}
        return httpx.post(f"{mtp_fleet.engine}/collective_rpc", json=call, timeout=60, trust_env=False).json()["results"][0]

    name = "model.mtp_layers.0.input_proj.weight"
    tensors = load_file(tiny_mimo(tmp_path / "step", seed=1) / "model.safetensors")
    expected = pytest.approx(float(tensors[name].sum()), abs=1e-3)
    assert float(read_drafter()) != expected
    with kvferry.Client() as trainer:
        mtp_fleet.update("with", handle=trainer.publish_weights("with", tensors))
        assert float(read_drafter()) == expected
        with_drafter = roll_out(mtp_fleet.router, draw_prompt(0))
        target = {key: tensor for key, tensor in tensors.items() if "mtp" not in key}
        mtp_fleet.update("without", handle=trainer.publish_weights("without", target))
        assert float(read_drafter()) == expected
    assert roll_out(mtp_fleet.router, draw_prompt(0)).tokens == with_drafter.tokens


def test_directory_that_is_overwritten_for_each_version_is_read_again(fleet, tmp_path):
    for version in ("written", "overwritten"):
        shutil.copytree(fleet.checkpoints.create(version), tmp_path / "latest", dirs_exist_ok=True)
        fleet.update(version, checkpoint=str(tmp_path / "latest"))
        fleet.check_serves(version)


def test_rollback_after_nan_weights_returns_the_instance_to_service(fleet):
    fleet.update("good")
    diverged = fleet.checkpoints.create("diverged")
    tensors = {name: tensor * math.nan for name, tensor in load_file(f"{diverged}/model.safetensors").items()}
    save_file(tensors, f"{diverged}/model.safetensors", {"format": "pt"})
    fleet.update("diverged", checkpoint=diverged)

    roll_out(fleet.router, draw_prompt(1))
    wait_until(lambda: "withdrawn" in fleet.read_cause(), "the instance is withdrawn", 60)
    fleet.update("good", checkpoint=fleet.checkpoints.paths["good"])
    fleet.check_serves("good")


def test_no_request_runs_on_weights_that_an_instance_has_just_reloaded_by_itself(development_fleet, tmp_path):
    fleet = development_fleet
    fleet.update("wanted")
    fleet.check_serves("wanted")
    reload = {"method": "reload_weights", "kwargs": {"weights_path": str(tmp_path / "original")}}
    httpx.post(f"{fleet.engine}/collective_rpc", json=reload, timeout=60, trust_env=False).raise_for_status()
    for seed in range(12):
        assert roll_out(fleet.router, draw_prompt(seed)).versions == ["wanted"]
