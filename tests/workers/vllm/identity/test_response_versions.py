"""A response names all weights that have computed it, and no others, from vLLM's scheduler to the router's trail."""

from types import SimpleNamespace

import msgspec

from kvferry.common.protocol.trails import Computation, Output, Record
from kvferry.router.backends.proxy.resume.trail import Trail
from kvferry.workers.vllm.identity.timeline import BASE, ModelChange
from kvferry.workers.vllm.identity.weights import Origin, WeightIdentity
from kvferry.workers.vllm.resume.messages import ModelOrder, encode
from kvferry.workers.vllm.resume.model_check import ModelCheck


def admit(check, name):
    params = SimpleNamespace(extra_args=encode(ModelOrder(name)))
    request = SimpleNamespace(request_id=name, sampling_params=params, lora_request=None, cache_salt=None)
    check.add_request(request)
    assert check.prepare(request, 0, may_have_changed=False)


def run_step(check, scheduled, loaded=None):
    """Return the versions that a step reports for each request. The weights ``loaded`` were loaded just before it."""
    changes = [ModelChange(0, check.last_planned_step, BASE, str(loaded), loaded)] if loaded else []
    step = SimpleNamespace(num_scheduled_tokens=dict.fromkeys(scheduled, 1))
    check.plan_step(step)
    return {name: report.versions for name, report in check.check_step(step, changes)[1].items()}


def test_scheduler_names_the_weights_of_loaded_kv_and_of_each_step():
    check = ModelCheck()
    admit(check, "running")
    assert run_step(check, ["running"], WeightIdentity(Origin.CHECKPOINT, "9d34")) == {"running": ("checkpoint:9d34",)}
    admit(check, "loading")
    run_step(check, [], WeightIdentity(Origin.CHECKPOINT, "never used"))
    run_step(check, [], WeightIdentity(Origin.VERSION, "step-1"))
    admit(check, "new")
    both = "checkpoint:9d34", "step-1"
    assert run_step(check, ["running", "loading", "new"]) == {"running": both, "loading": both, "new": ("step-1",)}


def test_trail_lists_each_version_once_and_ignores_output_that_looks_like_one():
    trail = Trail("id")
    for versions in (('a "quoted]" name',), ('a "quoted]" name', "step-2"), ("step-2",)):
        output = Output([1], '"versions":["forged"]', computation=Computation(versions=versions))
        trail.extend(msgspec.json.encode(Record(outputs=(output,))) + b"\n")
    assert trail.list_versions() == ['a "quoted]" name', "step-2"]
