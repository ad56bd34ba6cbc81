"""An engine gets a trainer's tensors under the names that it is known to read, or the update is refused."""

import contextlib

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM

from kvferry.errors import LayoutMismatchError
from kvferry.workers.client.outline import TensorType
from kvferry.workers.tensor_fit import (
    ModelTensors,
    copy_parts,
    find_misfit,
    find_tensor_misfit,
    plan_load,
    read_checkpoint,
    read_model,
    translate_state_dict,
)
from kvferry.workers.written_parameters import requiring_writes

SIZES = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2}
HEADS = {"num_attention_heads": 2, "num_key_value_heads": 2}
MATRIX = TensorType("bfloat16", (2, 4))


def save_model(directory, model_type, **settings):
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(model_type, **SIZES, **HEADS, **settings))
    model.save_pretrained(directory)
    return model


def save_moe(directory, num_experts=4):
    return save_model(directory, "qwen3_moe", num_experts=num_experts, num_experts_per_tok=2, moe_intermediate_size=8)


def describe(*names):
    return dict.fromkeys(names, MATRIX)


@pytest.mark.parametrize("model_type", ["llama", "qwen3_moe", "mixtral", "granitemoe", "phimoe", "gpt_neox"])
def test_state_dict_is_loaded_as_the_tensors_that_transformers_would_save(tmp_path, model_type):
    model = save_moe(tmp_path) if model_type == "qwen3_moe" else save_model(tmp_path, model_type)
    weights = model.state_dict()
    parts = plan_load(read_checkpoint(tmp_path), weights, must_be_whole=True)
    torch.testing.assert_close(dict(copy_parts(weights, parts)), load_file(tmp_path / "model.safetensors"), rtol=0, atol=0)


@pytest.mark.parametrize("num_experts", [3, 5])
def test_state_dict_with_another_number_of_experts_is_refused(tmp_path, num_experts):
    weights = save_moe(tmp_path / "model").state_dict()
    other = save_moe(tmp_path / "other", num_experts).state_dict()
    weights |= {name: tensor for name, tensor in other.items() if ".experts." in name}
    with pytest.raises(LayoutMismatchError, match="it lacks the tensor"):
        plan_load(read_checkpoint(tmp_path / "model"), weights, must_be_whole=True)


def test_checkpoint_with_fused_experts_is_refused(tmp_path):
    save_moe(tmp_path / "model").save_pretrained(tmp_path / "fused", save_original_format=False)
    assert "it lacks the tensor" in find_misfit(read_checkpoint(tmp_path / "model"), read_checkpoint(tmp_path / "fused"))


def test_container_modules_are_translated_in_a_state_dict_but_not_in_a_checkpoint():
    model = ModelTensors(describe("model.layers.0.mlp.weight", "visual.proj.weight"))
    tensors = describe("model.language_model.layers.0.mlp.weight", "model.visual.proj.weight")
    parts, misfit = translate_state_dict(model, tensors)
    assert not misfit
    assert [part.name for [part] in parts.values()] == list(model.tensors)
    assert "it lacks the tensor" in find_tensor_misfit(model, tensors)


@pytest.mark.parametrize("prefixes", [["pretrained_model.model."], ["model.language_model.", "language_model.model."]])
def test_unknown_or_ambiguous_names_are_refused(prefixes):
    tensors = describe(*(f"{prefix}layers.0.mlp.weight" for prefix in prefixes))
    _, misfit = translate_state_dict(ModelTensors(describe("model.layers.0.mlp.weight")), tensors)
    assert prefixes[0] in misfit


def test_partial_update_keeps_its_names():
    model = ModelTensors(describe("model.layers.0.mlp.weight", "model.layers.1.mlp.weight"))
    drafter = {"layers.0.mlp.weight": torch.ones(2, 4)}
    assert dict(copy_parts(drafter, plan_load(model, drafter, must_be_whole=False))).keys() == drafter.keys()


def test_checkpoint_of_a_base_model_can_be_replaced_by_one_of_the_whole_model():
    model = ModelTensors(describe("h.0.mlp.weight", "ln_f.weight"))
    assert not find_tensor_misfit(model, describe("transformer.h.0.mlp.weight", "transformer.ln_f.weight"))


def test_model_in_both_formats_can_be_compared_in_either(tmp_path):
    save_file({"model.layers.0.self_attn.q_proj.weight": torch.ones(2, 4)}, tmp_path / "model.safetensors")
    save_file({"layers.0.attention.wq.weight": torch.ones(2, 4)}, tmp_path / "consolidated.safetensors")
    model = read_checkpoint(tmp_path)
    for tensors in (describe("layers.0.attention.wq.weight"), describe("model.layers.0.self_attn.q_proj.weight")):
        assert not find_tensor_misfit(model.in_format_of(tensors), tensors)


def test_files_of_single_ranks_do_not_dictate_the_names(tmp_path):
    save_file({"model.layers.0.qkv_proj.weight": torch.ones(2, 4)}, tmp_path / "model-rank-0-part-0.safetensors")
    assert not find_tensor_misfit(read_model(tmp_path), describe("model.layers.0.q_proj.weight"))


@pytest.mark.parametrize("skipped", ["", "1.weight"])
def test_skipped_parameter_is_noticed_even_if_the_others_keep_their_values(skipped):
    module = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)).bfloat16()
    before = {name: tensor.clone() for name, tensor in module.state_dict().items()}
    outcome = pytest.raises(LayoutMismatchError, match=skipped) if skipped else contextlib.nullcontext()
    with outcome, requiring_writes(module):
        module.load_state_dict({name: tensor for name, tensor in before.items() if name != skipped}, strict=False)
    torch.testing.assert_close(dict(module.state_dict()), before, rtol=0, atol=0)
