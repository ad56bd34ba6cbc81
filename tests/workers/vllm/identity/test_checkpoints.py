"""The weight identity for each place from which vLLM loads a model, and the version check."""

import json
import shutil
import urllib.request
from unittest import mock

import huggingface_hub.constants
import numpy as np
import pytest
from obstore.store import from_url
from safetensors.numpy import save

from kvferry.workers import vllm_plugin
from kvferry.workers.models import fingerprint
from kvferry.workers.vllm.identity import checkpoints
from kvferry.workers.vllm.identity.checkpoints import Checkpoints
from kvferry.workers.vllm.identity.weights import Origin
from tests.fakes.vllm_config import engine_config

SNAPSHOT = "models--org--model/snapshots/" + "c" * 40


def weights(value):
    return save({"w": np.full(4, value, np.float32)})


def write(directory, files):
    directory.mkdir(parents=True, exist_ok=True)
    for name, content in files.items():
        (directory / name).write_bytes(content)
    return directory


def identify(model, download_dir=None, **fields):
    engine = engine_config(model=str(model), **fields)
    engine.load_config.download_dir = download_dir
    identity = Checkpoints(engine).identify_initial()
    assert identity.origin is Origin.CHECKPOINT, identity.value
    return identity.value


def test_model_in_vllms_download_dir_has_the_same_weight_identity_as_a_local_copy(tmp_path, monkeypatch):
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    write(tmp_path / "hub/models--org--model/refs", {"main": b"c" * 40})
    local = shutil.copytree(write(tmp_path / "hub" / SNAPSHOT, {"config.json": b"{}"}), tmp_path / "local")
    for directory in (local, tmp_path / "downloads" / SNAPSHOT):
        write(directory, {"model.safetensors": weights(1)})
    assert identify("org/model", str(tmp_path / "downloads")) == fingerprint(local, "float16").revision


def test_mistral_format_checkpoint_is_identified_by_content(tmp_path):
    alone = identify(write(tmp_path, {"params.json": b'{"dim": 4}', "consolidated.safetensors": weights(1)}))
    index = b'{"weight_map": {"w": "never-downloaded.safetensors"}}'
    assert identify(write(tmp_path, {"config.json": b"{}", "model.safetensors.index.json": index})) == alone
    assert identify(write(tmp_path, {"consolidated.safetensors": weights(2)})) != alone


def identify_with(directory, load_format, *, tp_size=1, pp_size=1, **options):
    engine = engine_config(model=str(directory))
    vars(engine.load_config).update(load_format=load_format, model_loader_extra_config=options)
    vars(engine.parallel_config).update(tensor_parallel_size=tp_size, pipeline_parallel_size=pp_size)
    return Checkpoints(engine).identify_initial()


@pytest.mark.parametrize(
    ("load_format", "indexed", "loaded", "ignored"),
    [
        ("auto", "shard", ["shard"], ["model"]),
        ("auto", "tensors/shard", ["tensors/shard"], ["model"]),
        ("auto", "", ["model", "extra"], []),
        ("auto", "", ["consolidated"], ["model"]),
        ("auto", "shard", ["consolidated"], ["model", "shard"]),
        ("mistral", "", ["consolidated"], ["model"]),
        ("safetensors", "shard", ["shard"], ["model", "consolidated"]),
        ("runai_streamer", "shard", ["model", "shard"], []),
    ],
)
def test_identity_follows_the_files_that_the_loader_chooses(tmp_path, load_format, indexed, loaded, ignored):
    (tmp_path / "tensors").mkdir()
    write(tmp_path, {"config.json": b"{}"} | {f"{name}.safetensors": weights(1) for name in loaded + ignored})
    if indexed:
        write(tmp_path, {"model.safetensors.index.json": json.dumps({"weight_map": {"w": f"{indexed}.safetensors"}}).encode()})
    for name in loaded + ignored:
        before = identify_with(tmp_path, load_format)
        write(tmp_path, {f"{name}.safetensors": weights(2)})
        assert (identify_with(tmp_path, load_format) != before) == (name in loaded), name


def test_revision_is_that_of_the_reference_engine_if_only_model_safetensors_is_loaded(tmp_path):
    released = fingerprint(write(tmp_path, {"config.json": b"{}", "model.safetensors": weights(1)}), "float16").revision
    assert identify(tmp_path) == released
    index = b'{"weight_map": {"w": "model.safetensors"}}'
    assert identify(write(tmp_path, {"model.safetensors.index.json": index, "extra.safetensors": weights(2)})) == released
    assert identify_with(write(tmp_path, {"consolidated.safetensors": weights(3)}), "hf").value == released


@pytest.mark.parametrize(
    ("names", "options"),
    [
        ("model-rank-{}-part-0.safetensors", {"tp_size": 2}),
        ("model-pp-{}-tp-0-part-0.safetensors", {"pp_size": 2}),
        ("tp{}/0.weights", {"tp_size": 2, "pattern": "tp{tp_rank}/{part}.weights"}),
    ],
)
def test_sharded_state_is_identified_by_the_files_of_all_ranks_alone(tmp_path, names, options):
    for name in ("tp0", "tp1"):
        (tmp_path / name).mkdir()

    def identify_after(files):
        return identify_with(write(tmp_path, files), "sharded_state", **options)

    assert identify_after({"config.json": b"{}", names.format(0): weights(1)}).origin is Origin.UNKNOWN
    first = identify_after({names.format(1): weights(2)})
    assert first.origin is Origin.CHECKPOINT
    assert identify_after({"model.safetensors": weights(3)}) == first != identify_after({names.format(1): weights(4)})


def test_pickles_identify_the_weights_only_if_vllm_loads_them(tmp_path):
    first = identify_with(write(tmp_path, {"config.json": b"{}", "pytorch_model.bin": b"1"}), "auto")
    assert first.origin is Origin.CHECKPOINT
    assert (
        identify_with(write(tmp_path, {"optimizer.bin": b"2", "model.pt": b"1"}), "hf") == first == identify_with(tmp_path, "pt")
    )
    assert identify_with(write(tmp_path, {"pytorch_model.bin": b"2"}), "auto") != first
    for load_format in ("dummy", "ipc_cache", "modelexpress", "npcache", "safetensors", "tensorizer"):
        assert identify_with(tmp_path, load_format).origin is Origin.UNKNOWN
    assert identify(write(tmp_path, {"model.safetensors": weights(1)})) == fingerprint(tmp_path, "float16").revision


@pytest.mark.slow
def test_checkpoint_in_an_object_store_is_identified_by_content(tmp_path, monkeypatch, request):
    from moto.server import ThreadedMotoServer

    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    request.addfinalizer(server.stop)
    endpoint = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
    for name, value in {"ENDPOINT_URL": endpoint, "ACCESS_KEY_ID": "k", "SECRET_ACCESS_KEY": "s", "REGION": "us-east-1"}.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    urllib.request.urlopen(urllib.request.Request(f"{endpoint}/models", method="PUT")).close()  # noqa: S310
    for name, value in {"a": 1, "copy": 1, "trained": 2}.items():
        from_url("s3://models", client_options={"allow_http": True}).put(f"{name}/model.safetensors", weights(value))
    write(tmp_path, {"config.json": b"{}"})
    first, copy, trained = (identify(tmp_path, model_weights=f"s3://models/{name}") for name in ("a", "copy/", "trained"))
    assert first == copy != trained
    assert (
        Checkpoints(engine_config(model=str(tmp_path), model_weights="s3://models/none")).identify_initial().origin
        is Origin.UNKNOWN
    )


@pytest.mark.parametrize(
    ("connector", "load_format", "is_hashed"),
    [("KvferryConnector", "auto", True), ("KvferryConnector", "dummy", False), ("NixlConnector", "auto", False)],
)
def test_plugin_starts_hashing_the_checkpoint_of_an_engine_that_uses_kvferry(tmp_path, connector, load_format, is_hashed):
    vllm_config = engine_config(model=str(write(tmp_path, {"config.json": b"{}", "model.safetensors": weights(1)})))
    vllm_config.load_config.load_format = load_format
    vllm_config.kv_transfer_config = {"kv_connector": connector}
    with mock.patch.object(checkpoints, "start_hashing") as start:
        vllm_plugin._prepare_identity()
    assert [call.args[0]() for call in start.mock_calls] == [[tmp_path / "model.safetensors"]] * is_hashed
