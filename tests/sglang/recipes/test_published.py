"""Runs the SGLang rows of the table of published recipes: all as bytes, and with tokens those that a CPU can compute."""

import json
import os
import subprocess

import pytest

from tests.sglang.support.checks import PROMPTS
from tests.sglang.support.models import tiny_mla
from tests.sglang.support.reference import Reference
from tests.sglang.support.servers import CPU_ENVIRONMENT, PRELOADED, Servers
from tests.support.recipes import list_recipes
from tests.support.tiny_models import tiny_qwen3

# A server with --enable-dsa-cache-layer-split or --dcp-size refuses to start. cache/test_states.py checks that.
RECIPES = [each for each in list_recipes("sglang") if "layer-split" not in each.prefill and "dcp" not in each.decode]
MODELS = {"full": tiny_qwen3, "mla": tiny_mla}
ON_CPUS = [each for each in RECIPES if each.kind in MODELS and not {"fp8", "draft"} & each.decode.keys()]


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("run"), None) as servers:
        sidecars = [servers.start_sidecar(name, "--pool-bytes=1MiB", "--grow-pool") for name in ("prefill", "decode")]
        command = [PRELOADED, "-m", "tests.sglang.recipes.published_handoffs", *(each.socket_dir for each in sidecars)]
        process = subprocess.run(command, env=os.environ | CPU_ENVIRONMENT, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr[-5000:]
    return json.loads(process.stdout.splitlines()[-1])


@pytest.mark.parametrize("recipe", RECIPES, ids=lambda each: each.name)
def test_recipe_hands_off_its_bytes_and_changes_no_others(outcomes, recipe):
    needs_drafter = recipe.kind == "compressed" and "draft" in recipe.decode and "draft" not in recipe.prefill
    outcome = outcomes[recipe.name]
    assert outcome == ("SGLang's own backends refuse it too" if needs_drafter else "handed off"), outcome


def start_side(servers, mode, settings):
    """Start an instance with at most two ranks: of attention if the recipe has several, and otherwise of DP attention."""
    environment = {"SGLANG_DISAGG_STAGING_BUFFER": "1"} if "staging-buffer" in settings else {}
    if settings["tp"] == 1 and "dp" in settings:
        return servers.start_instance(mode, mode, "--attn-dp-size=2", tp_size=2, **environment)
    return servers.start_instance(mode, mode, tp_size=min(2, settings["tp"]), **environment)


@pytest.mark.extended
@pytest.mark.parametrize("recipe", ON_CPUS, ids=lambda each: each.name)
def test_recipe_gives_the_models_tokens(tmp_path, recipe):
    model = MODELS[recipe.kind](tmp_path / "model")
    with Servers(tmp_path, model) as servers:
        prefill = start_side(servers, "prefill", recipe.prefill)
        decode = start_side(servers, "decode", recipe.decode)
        Reference(model, PROMPTS[4:7]).check_pair(prefill.wait(), decode.wait())
