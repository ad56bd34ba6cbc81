"""SGLang identifies weights from other files than a directory's model.safetensors."""

import json
import shutil

import pytest
import torch
from safetensors.torch import load_file

from tests.sglang.support.checks import PROMPTS, Pair
from tests.support.tiny_models import tiny_llama
from tests.support.weight_formats import save_rank_files


def save_pickle(checkpoint, directory):
    torch.save(load_file(checkpoint / "model.safetensors"), directory / "model.pt")


def save_for_one_rank(checkpoint, directory):
    save_rank_files(checkpoint, directory, has_scales=False)


def save_with_index(checkpoint, directory):
    shard = shutil.copy(checkpoint / "model.safetensors", directory / "model-00001-of-00001.safetensors")
    index = {"weight_map": dict.fromkeys(load_file(shard), shard.name)}
    (directory / "model.safetensors.index.json").write_text(json.dumps(index))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("load_format", "save"), [("sharded_state", save_for_one_rank), ("pt", save_pickle), ("auto", save_with_index)]
)
def test_instances_hand_off_only_if_the_files_that_they_load_are_equal(servers, model, tmp_path, load_format, save):
    other = shutil.copytree(model, tmp_path / "other")
    same = shutil.copytree(model, tmp_path / "same")
    save(model, same)
    save(tiny_llama(tmp_path / "trained", seed=1), other)

    def start(name, mode, directory):
        return servers.start_instance(f"{load_format}-{name}", mode, f"--model-path={directory}", f"--load-format={load_format}")

    instances = start("prefill", "prefill", same), start("same", "decode", same), start("other", "decode", other)
    prefill, matching, differing = (each.wait() for each in instances)
    assert Pair(prefill, matching).generate(PROMPTS[4]).status_code == 200
    assert "revision" in Pair(prefill, differing).generate(PROMPTS[4]).text
