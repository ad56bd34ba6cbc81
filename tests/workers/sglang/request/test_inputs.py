from array import array
from types import SimpleNamespace

import torch

from kvferry.workers.sglang.identity.weight_status import WeightStatus
from kvferry.workers.sglang.request.inputs import describe_inputs, label_request

ID = "0123456789abcdef" * 2


class Loaded:
    def __init__(self, value=1.0, scaling=2.0, embedding=0.0):
        self.layers = [SimpleNamespace(weights={"layers.0.qkv_proj.lora_A": torch.full((2, 3), value, dtype=torch.bfloat16).T})]
        self.embedding_layers = {"embed_tokens.lora_A": torch.tensor([embedding])}
        self.added_tokens_embeddings = {}
        self.scaling = scaling


def label(extra_key=None, loaded=None, lora_id=None, modules=("qkv_proj",), **fields):
    """Return a request as SGLang creates it, with our label."""
    lora_id = lora_id or (loaded and ID)
    fields = dict.fromkeys(("input_embeds", "positional_embed_overrides", "multimodal_inputs")) | fields
    request = SimpleNamespace(extra_key=(extra_key or "") + lora_id if lora_id else extra_key, lora_id=lora_id, **fields)
    request.origin_input_ids = array("q", [1, 2])
    request.output_ids = array("q")
    refs = {lora_id: SimpleNamespace(lora_name="tuned")}
    manager = SimpleNamespace(loras={lora_id: loaded}, lora_refs=refs, target_modules=modules)
    for _ in range(2):  # SGLang can queue a request twice.
        label_request(request, manager)
    return request


def test_cache_keys_of_requests_without_a_lora_adapter_are_unchanged():
    assert [label(key).extra_key for key in (None, "", "mine")] == [None, "", "mine"]


def test_handoffs_compare_the_media_processor_only_for_prompts_with_media():
    assert describe_inputs(label(multimodal_inputs=object(), kvferry_processor="p")).digests["processor"] == "p"
    assert "processor" not in describe_inputs(label()).digests


def test_adapter_key_depends_on_content_and_not_on_id():
    key = label(loaded=Loaded()).extra_key
    assert (
        key
        == label(loaded=Loaded(), lora_id="f" * 32).extra_key
        == label(loaded=Loaded(), modules=("o_proj", "qkv_proj")).extra_key
    )
    others = [label(loaded=Loaded(**change)) for change in ({"value": 1.5}, {"scaling": 1}, {"embedding": 1.0})]
    others += [label("mine", Loaded()), label(loaded=Loaded(), modules=("qkv_proj", "embed_tokens"))]
    assert len({key, *(each.extra_key for each in others)}) == 6


def test_client_cannot_forge_the_cache_key_of_a_lora_adapter():
    key = label(loaded=Loaded()).extra_key
    assert label(key).extra_key != key


def test_requests_with_raw_embeddings_or_an_unidentified_lora_adapter_never_share_a_cache_key():
    for fields in {"input_embeds": [[0.0]]}, {"positional_embed_overrides": object()}, {"lora_id": ID}:
        assert len({None, label(**fields).extra_key, label(**fields).extra_key}) == 3


def test_retracted_request_has_the_same_input_hashes_as_the_prefill_that_recomputes_it():
    retracted = label("mine", Loaded())
    retracted.output_ids.extend([3, 4])
    inputs = describe_inputs(retracted)
    assert inputs.complete({"rid": "r", "extra_key": retracted.extra_key}) == {
        "rid": "r",
        "extra_key": "mine",
        "lora_path": "tuned",
    }
    again = label("mine", Loaded())
    assert describe_inputs(again).digests != inputs.digests
    again.origin_input_ids.append(3)
    assert describe_inputs(again).digests == inputs.digests


def test_ranks_report_of_a_stale_weight_version_reaches_only_its_own_http_server(tmp_path):
    ranks = [WeightStatus(str(tmp_path), 1) for _ in range(2)]
    reader = WeightStatus(str(tmp_path), 1)
    for stale, in_session, expected in ("a", False, [True, False]), ("a", True, [True, True]), (None, False, [False, False]):
        for rank in ranks:
            rank.publish(stale, in_session=in_session)
        assert [bool(reader.explain(version)) for version in "ab"] == expected
        assert WeightStatus(str(tmp_path), 2).explain("a") is None


def test_hashed_lora_tensors_are_copied_so_that_changes_to_their_mapped_file_do_not_affect_them():
    loaded = Loaded()
    mapped = loaded.embedding_layers["embed_tokens.lora_A"]
    label(loaded=loaded)
    mapped += 1
    assert loaded.embedding_layers["embed_tokens.lora_A"].item() == 0
