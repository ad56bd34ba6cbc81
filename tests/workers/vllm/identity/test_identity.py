"""The parts of KV identity that need no vLLM. tests/vllm/identity/test_kv_reuse.py covers them end to end."""

from types import SimpleNamespace

import pytest
import torch

from kvferry.common.protocol.digest import Field, find_mismatch, with_field
from kvferry.errors import ConfigError
from kvferry.keys import Fingerprint
from kvferry.layout import DType, Layout
from kvferry.workers.tensor_checksums import tensor_checksum
from kvferry.workers.vllm.identity.fingerprint import build_fingerprint
from kvferry.workers.vllm.identity.inputs import RENAMED_PREFIX, MediaHasher
from kvferry.workers.vllm.identity.watcher import WeightWatcher
from kvferry.workers.vllm.identity.weights import (
    EngineWeights,
    Origin,
    Update,
    WeightHistory,
    WeightIdentity,
    WeightReport,
    unknown,
)
from kvferry.workers.vllm.metadata import digest_of
from kvferry.workers.vllm.settings import settings_of
from tests.fakes.vllm_config import attention_layer, engine_config
from tests.workers.vllm.identity.fake_model import Model

PLAIN = digest_of([1, 2, 3])
A, B = (WeightIdentity(Origin.CHECKPOINT, revision) for revision in "ab")
Q = "layers.0.q"
K = "layers.0.k"
DRAFT = "layers.1.q"


def test_text_prompt_on_unmodified_weights_has_the_digest_of_earlier_releases():
    assert with_field(with_field(PLAIN, Field.WEIGHTS, A.salt), Field.MEDIA, "") == PLAIN


@pytest.mark.parametrize("field", [Field.WEIGHTS, Field.MEDIA, Field.ADAPTER])
def test_prompt_digests_match_only_if_weights_media_and_adapter_are_known_and_equal(field):
    x, y, unidentified = (with_field(PLAIN, field, value) for value in ("x", "y", None))
    assert find_mismatch(x, x) is None
    for pair in ((x, y), (x, PLAIN), (PLAIN, x), (x, b""), (unidentified, unidentified), (PLAIN, unidentified)):
        assert find_mismatch(*pair) is not None


def test_prompt_digest_with_a_field_from_a_newer_release_is_refused():
    assert "does not know" in find_mismatch(PLAIN, PLAIN + bytes(64) + b"x" * 16).why


def test_media_processors_are_compared():
    media = with_field(PLAIN, Field.MEDIA, "image")
    old, new = (with_field(media, Field.PROCESSOR, value) for value in ("old", "new"))
    assert "different media processors" in find_mismatch(old, new).why
    assert "different media processors" in find_mismatch(old, media).why


def after(start, *updates, parameters=(), patched=False):
    history = WeightHistory(start, (Q, K, DRAFT), ("layers.0.qk",))
    for tensors in updates:
        update = Update(parameters=set(parameters))
        for name, checksum in tensors.items():
            update.add(name, checksum, is_patch=patched)
        history.apply(update)
    return history.identity


def test_identity_after_a_complete_weight_update_ignores_earlier_updates():
    full = {Q: "1", K: "2", DRAFT: "3"}
    assert after(A, full) == after(B, {Q: "0"}, dict(reversed(full.items()))) == after(unknown("dummy"), full)
    assert after(A, full) != after(A, full | {K: "4"})


def test_weight_update_is_complete_only_if_it_includes_every_part_of_a_fused_weight():
    assert after(unknown("dummy"), {Q: "1", K: "2"}, parameters=["layers.0.qk"]).origin is Origin.TENSORS
    assert after(unknown("dummy"), {Q: "1"}, parameters=["layers.0.qk"]).salt is None


def test_weights_hash_after_a_partial_update_also_depends_on_the_tensors_that_were_not_updated():
    assert after(A, {Q: "1"}) != after(B, {Q: "1"})
    assert after(A, {K: "0"}, {Q: "1"}) != after(A, {Q: "1"})
    assert after(A, {Q: "0"}, {Q: "1"}) == after(A, {Q: "1"})
    assert after(A, {Q: "0"}, {Q: "1"}, patched=True) != after(A, {Q: "1"}, patched=True)


def test_engine_identifies_its_weights_only_when_every_rank_has_identified_its_own():
    weights = EngineWeights()
    weights.update([WeightReport(0, A), WeightReport(1, A)])
    assert weights.identity == A
    weights.request_check()
    assert not weights.update([WeightReport(0, A, 1, 1)])
    assert weights.is_checking
    assert weights.update([WeightReport(1, B, 1, 1)])
    assert not weights.is_checking
    assert weights.identity.salt
    weights.update([WeightReport(1, unknown("failed"), 2, 1)])
    assert weights.identity.salt is None


@pytest.mark.parametrize("size", [1, 5, 16384, (16 << 20) + 3])
def test_weight_checksum_changes_with_any_flipped_bit(size):
    tensor = torch.zeros(size, dtype=torch.uint8)
    positions = {0, size // 2, size - 1}
    checksums = {tensor_checksum(tensor)}
    for position in positions:
        tensor[position] = 128
        checksums.add(tensor_checksum(tensor))
        tensor[position] = 0
    assert len(checksums) == len(positions) + 1


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float8_e4m3fn])
def test_weight_checksum_ignores_memory_layout(dtype):
    values = torch.linspace(-9, 9, 16385).to(dtype)
    for view in (values[1:], values[1:].view(128, 128).T, values[3], values[::2], values[:0]):
        assert tensor_checksum(view) == tensor_checksum(view.clone(memory_format=torch.contiguous_format))


def fingerprint_with(backend="FLASH_ATTN", **cache):
    engine = engine_config()
    vars(engine.cache_config).update(cache)
    layout = Layout(layers=1, tensors=2, heads=1, head_dim=8, dtype=DType.FLOAT16, block_tokens=16)
    return build_fingerprint(Fingerprint("m", "r", "float16"), engine, layout, [attention_layer(backend)])


def test_cache_dtype_and_attention_backend_change_the_fingerprint_only_if_they_change_the_kv_bytes():
    assert fingerprint_with().dtype == "float16, vLLM's, plain, 16 tokens a block"
    assert fingerprint_with("FLASHINFER", cache_dtype="float16") == fingerprint_with()
    others = [fingerprint_with(cache_dtype=dtype) for dtype in ("bfloat16", "fp8_e4m3", "fp8_e5m2")]
    assert len({fingerprint_with(), fingerprint_with("ROCM_ATTN"), *others}) == 5


def image_request(identifier, pixel):
    data = SimpleNamespace(get_data=lambda: {"pixel_values": [torch.full((3, 2), pixel)]})
    image = SimpleNamespace(modality="image", identifier=identifier, data=data, mm_position=SimpleNamespace(offset=1, length=4))
    return SimpleNamespace(mm_features=[image], prompt_embeds=None, prompt_is_token_ids=None)


def test_store_keys_of_media_follow_the_processor_files_from_the_start_of_the_engine(tmp_path):
    engine = engine_config(model=str(tmp_path), multimodal_config=SimpleNamespace(mm_processor_cache_gb=1))
    request = image_request("c" * 64, 1)
    (tmp_path / "preprocessor_config.json").write_text('{"image_mean": 0}')
    running = MediaHasher(engine)
    old = running.list_by_block(request, 16)
    assert old == MediaHasher(engine).list_by_block(image_request(2 * RENAMED_PREFIX + "c" * 64, 1), 16)
    (tmp_path / "preprocessor_config.json").write_text('{"image_mean": 1}')
    restarted = MediaHasher(engine)
    assert restarted.list_by_block(request, 16) not in (old, None)
    assert running.list_by_block(request, 16) is None
    assert running.identify_processor(request) != restarted.identify_processor(request)
    assert running.identify(request) == restarted.identify(request)  # Earlier releases compare this.
    request.mm_features = []
    assert running.list_by_block(request, 16) == {}
    assert running.identify_processor(request) == ""


def test_images_are_identified_by_content(tmp_path):
    engine = engine_config(model=str(tmp_path), multimodal_config=SimpleNamespace(mm_processor_cache_gb=0))
    identify = MediaHasher(engine).identify
    assert identify(image_request("cat", 1)) == identify(image_request("cat", 1)) != identify(image_request("dog", 2))
    engine.cache_config.enable_prefix_caching = False  # vLLM then numbers the images
    identify = MediaHasher(engine).identify
    assert identify(image_request("2", 1)) == identify(image_request("1", 1)) != identify(image_request("1", 2))


@pytest.fixture
def worker(tmp_path):
    """A stand-in for the calls that vLLM's CPU worker cannot make. ``step()`` returns the identity that the scheduler learns."""
    (tmp_path / "config.json").write_text("{}")
    model = Model(2, 2, bias=False)
    scheduler = EngineWeights()
    methods = dict.fromkeys(("sleep", "wake_up", "start_weight_update", "finish_weight_update"), lambda *_: None)
    worker = SimpleNamespace(vllm_config=engine_config(model=str(tmp_path)), get_model=lambda: model, model=model, **methods)
    watcher = WeightWatcher(worker, 0, "v1")
    scheduler.update([watcher.start()])

    def step():
        scheduler.request_check()
        is_current = watcher.refresh(scheduler.view)
        assert scheduler.update(watcher.take_reports()) != is_current
        assert watcher.refresh(scheduler.view)
        return scheduler.identity

    worker.step = step
    return worker


def test_weights_are_unknown_during_and_after_a_failed_update(worker):
    worker.start_weight_update()
    worker.model.load_weights([("weight", torch.ones(2, 2))])
    assert worker.step().salt is None
    worker.finish_weight_update()
    assert worker.step().origin is Origin.TENSORS
    with pytest.raises(RuntimeError):
        worker.model.load_weights([("weight", torch.ones(3, 3))])
    assert worker.step() == unknown("a weight update failed")


@pytest.mark.parametrize("writes", [False, True])
def test_weight_update_that_bypasses_the_loader_is_noticed(worker, writes):
    worker.start_weight_update()
    worker.model.weight.data.add_(int(writes))
    worker.finish_weight_update()
    assert worker.step().salt == (None if writes else "version:v1")


def test_weight_identity_is_unknown_if_a_weight_update_partly_bypasses_load_weights(worker):
    worker.weight_transfer_engine = SimpleNamespace(_plan=object())
    worker.start_weight_update()
    worker.model.weight.data.add_(1)
    worker.model.load_weights([("weight", torch.tensor(float("nan")))])  # a partial update
    worker.finish_weight_update()
    assert worker.step().salt is None


def test_weights_are_not_read_while_the_engine_sleeps(worker):
    worker.sleep(2)
    worker.model.weight.data.zero_()
    worker.wake_up(["kv_cache"])
    assert worker.step().salt == "version:v1"
    worker.wake_up(["weights"])
    assert worker.step().salt is None


def test_connector_settings_accept_padded_paths_duration_units_and_numbers_as_strings():
    settings = settings_of({"socket_dir": " /run/a ", "load_seconds": "2m", "staging_bytes": "4", "weight_version": 0})
    assert (str(settings.socket_dir), settings.load_seconds, settings.staging_bytes, settings.weight_version) == (
        "/run/a",
        120,
        4,
        "0",
    )


@pytest.mark.parametrize("wrong", [{"load_seconds": -1}, {"keep_seconds": True}, {"staging_bytes": -1}, {"weight_version": []}])
def test_error_for_an_invalid_value_names_the_setting(wrong):
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        settings_of({"socket_dir": "/run/a", **wrong})
