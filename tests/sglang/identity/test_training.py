"""A trainer's steps on a real fleet: aborts, pauses, refused updates and releases of memory, and updates through the router."""

import contextlib
import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from safetensors.torch import load_file, save_file

import kvferry
from tests.fakes import verify
from tests.sglang.support.checks import PROMPTS, assert_idle, count_held, count_running
from tests.sglang.support.rollouts import slowed
from tests.sglang.support.servers import ADMIN_KEY, Servers, http, wait_until
from tests.support.training_loop import Checkpoints, draw_prompt, remove_layer, roll_out, run_training_loop, wait_for_version

pytestmark = pytest.mark.extended

RETRIES = "kvferry_request_retries_total"
CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "x" * 600}], "max_tokens": 8}
ABORTED_CALLS = (
    ("/generate", {"input_ids": PROMPTS[0]}, '"type":"abort"'),
    ("/generate", {"input_ids": PROMPTS[0], "return_logprob": True, "stream": True}, '"type":"abort"'),
    ("/v1/completions", {"model": "tiny", "prompt": [PROMPTS[0], PROMPTS[0][::-1]]}, '"finish_reason":"abort"'),
    ("/v1/chat/completions", CHAT | {"stream": True}, '"finish_reason":"abort"'),
)

numbers = count()
on_both = pytest.mark.parametrize("rig", ["roles", "pool"], indirect=True)


@pytest.fixture(scope="module")
def rig(request, tmp_path_factory, model):
    """A router over a prefill instance with a store and small chunks, and two decode instances. Tests leave them healthy.

    With the parameter "pool", all three are plain servers with stores.
    """
    is_pool = getattr(request, "param", "roles") == "pool"
    first, other = ("both", "both") if is_pool else ("prefill", "decode")
    directory = tmp_path_factory.mktemp("training")
    with Servers(directory, model) as servers, mock.patch.dict(os.environ, SGLANG_ADMIN_API_KEY=ADMIN_KEY):
        router = servers.start_router("router", f"--admin-key={verify.ADMIN_KEY}")
        options = {"router": router, "KVFERRY_ADMIN_KEY": verify.ADMIN_KEY}
        flags = "--load-snapshot-publish-interval=1", "--enable-return-hidden-states"
        prefill = servers.start_instance("p", first, *flags, "--chunked-prefill-size=128", has_store=True, **options)
        decodes = [
            servers.start_instance("d0", other, *flags, has_store=is_pool, **options),
            servers.start_instance("d1", other, *flags, has_store=is_pool, overlaps=True, **options),
        ]
        instances = [prefill, *decodes]
        decodes = instances if is_pool else decodes
        for server in (*instances, router):
            server.wait()
        yield SimpleNamespace(
            prefill=prefill, decodes=decodes, instances=instances, router=router, checkpoints=Checkpoints(directory)
        )


@pytest.fixture(autouse=True)
def _wait_until_whole(rig):
    wait_until(lambda: list(list_states(rig).values()) == ["ready"] * 3, "all instances are ready")
    wait_until(lambda: rig.router.generate(PROMPTS[1], 1).is_success, "the fleet serves")


@pytest.fixture
def wanting(rig):
    yield
    verify.call(rig.router.url, "UpdateWeights", clear=True)


def call_each(instances, path, **body):
    """Make a trainer's call. It must not wait for a hand-off, whose timeout is longer."""
    for instance in instances:
        response = http.post(instance.url + path, json=body, headers={"authorization": f"Bearer {ADMIN_KEY}"}, timeout=60)
        assert response.is_success, response.text


def order(rig, first):
    return rig.instances if first == "prefill" else rig.instances[::-1]


def create_update(rig):
    version = f"step-{next(numbers)}"
    return {"weight_version": version, "model_path": rig.checkpoints.create(version)}


def update_directly(rig):
    update = create_update(rig)
    call_each(rig.instances, "/update_weights_from_disk", **update)
    check_serves(rig, update["weight_version"])
    return update


def check_serves(rig, version):
    wait_until(lambda: rig.router.generate(PROMPTS[1], 1).is_success, "the fleet serves", 30)
    rollout = roll_out(rig.router.url, draw_prompt(0))
    assert rollout.versions == [version]
    rig.checkpoints.check(rollout)


def list_states(rig):
    return {each["name"]: each["state"] for each in verify.call(rig.router.url, "ListInstances")["instances"]}


def explain(instance):
    return instance.get("/model_info").json().get("kvferry_unidentified_weights")


@contextlib.contextmanager
def resuming(instances):
    try:
        yield
    finally:
        call_each(instances, "/continue_generation")


@contextlib.contextmanager
def handing_off(rig, pool, send):
    """Yield the future of a request whose prompt the prefill instance is computing, for as long as the block lasts."""
    assert_idle(*rig.instances)
    with slowed(rig.prefill, 0.7):
        response = pool.submit(send)
        wait_until(lambda: any(map(count_held, rig.decodes)), "a decode instance waits for the KV")
        yield response


@contextlib.contextmanager
def decoding(rig, pool, *, stream):
    """Yield the future of a rollout that is generating, for as long as the block lasts."""
    assert_idle(*rig.instances)
    with contextlib.ExitStack() as stack:
        for decode in rig.decodes:
            stack.enter_context(slowed(decode, 0.1))
        rollout = pool.submit(roll_out, rig.router.url, draw_prompt(1), 200, stream=stream)
        wait_until(lambda: any(map(count_running, rig.decodes)), "decoding starts")
        yield rollout


@pytest.mark.parametrize("first", ["decode", "prefill"])
@pytest.mark.parametrize("route", ["/abort_request", "/pause_generation"])
def test_abort_during_a_handoff_gives_the_finish_reason_abort(rig, route, first):
    num_retries = rig.router.sum_metric(RETRIES)
    for path, body, expected in ABORTED_CALLS:
        with ThreadPoolExecutor(1) as pool, resuming(rig.instances):

            def send(path=path, body=body):
                return rig.router.post(path, **body, cache_salt=str(next(numbers)))

            with handing_off(rig, pool, send) as aborted:
                call_each(order(rig, first), route, abort_all=True, mode="abort")
                response = aborted.result(60)
        assert (response.status_code, expected in response.text.replace(" ", "")) == (200, True), response.text
        assert '"error"' not in response.text
    assert rig.router.sum_metric(RETRIES) == num_retries


def test_update_that_is_repeated_after_a_refused_flush_leaves_the_fleet_ready(rig):
    update = create_update(rig)
    with ThreadPoolExecutor(1) as pool, resuming(rig.instances):
        with decoding(rig, pool, stream=False) as rollout:
            [busy] = filter(count_running, rig.decodes)
            call_each(rig.decodes, "/pause_generation", mode="in_place")
        assert "the cache was not flushed" in busy.post("/update_weights_from_disk", **update).text
        assert explain(busy)
        call_each([busy], "/pause_generation", mode="retract")
        call_each([busy], "/abort_request", abort_all=True)
        assert rollout.result(60).finish_reason == "abort"
        for _ in range(2):  # A trainer may also repeat it where it has succeeded.
            call_each(rig.instances, "/update_weights_from_disk", **update)
            assert list(map(explain, rig.instances)) == [None] * 3
    check_serves(rig, update["weight_version"])


def save_broken(checkpoint, directory):
    """Return a checkpoint whose load fails after it has changed some weights."""
    path = Path(shutil.copytree(checkpoint, directory / "broken"), "model.safetensors")
    tensors = load_file(path)
    tensors["model.norm.weight"] = tensors["model.norm.weight"][:3].clone()
    save_file(tensors, path)
    return str(path.parent)


@on_both
def test_version_stays_identified_exactly_if_the_weights_are_still_its_own(rig, tmp_path):
    update = update_directly(rig)
    version = update["weight_version"]
    prefill = rig.prefill
    other = create_update(rig)["model_path"]
    for path in (str(tmp_path / "missing"), save_broken(other, tmp_path)):
        assert not prefill.post("/update_weights_from_disk", model_path=path, weight_version="next").is_success
        assert explain(prefill) is None
    call_each([prefill], "/begin_weight_update")
    assert not prefill.post("/plugin_weight_update", handler="kvferry", payload={}, weight_version="next").is_success
    call_each([prefill], "/end_weight_update")
    assert explain(prefill) is None

    call_each([prefill], "/update_weights_from_disk", model_path=other, weight_version=version)
    assert "does not identify the loaded weights" in explain(prefill)
    call_each([prefill], "/update_weights_from_disk", **update)
    check_serves(rig, version)


def test_session_that_fails_halfway_can_be_repeated_with_its_version(rig):
    version = create_update(rig)["weight_version"]
    tensors = rig.checkpoints.models[version].state_dict()
    with kvferry.Client() as trainer:
        half = trainer.publish_weights("half", dict(list(tensors.items())[:9]))
        whole = trainer.publish_weights(version, tensors)
        for handles in ([half, "invalid"], [whole]):
            for instance in rig.instances:
                call_each([instance], "/begin_weight_update")
                for handle in handles:
                    instance.post("/plugin_weight_update", handler="kvferry", payload={"handle": handle}, weight_version=version)
                call_each([instance], "/end_weight_update")
                assert (explain(instance) is None) == (handles == [whole])
    check_serves(rig, version)


@pytest.mark.parametrize("first", ["decode", "prefill"])
@pytest.mark.parametrize("call", ["/flush_cache", "/release_memory_occupation", "/update_weights_from_disk"])
def test_handoff_gives_way_to_a_call_during_a_pause(rig, call, first):
    update_directly(rig)
    update = create_update(rig)
    instances = order(rig, first)
    with ThreadPoolExecutor(1) as pool:
        with resuming(instances):
            with handing_off(rig, pool, lambda: roll_out(rig.router.url, PROMPTS[0], stream=first == "decode")) as rollout:
                call_each(instances, "/pause_generation", mode="retract")
            call_each(instances, call, **update)
            call_each(instances, "/resume_memory_occupation")
            call_each(instances, "/update_weights_from_disk", **update)
        assert rollout.result(60).versions == [update["weight_version"]]
    rig.checkpoints.check(rollout.result())
    assert_idle(*instances)


@pytest.mark.parametrize("mode", ["in_place", "retract"])
def test_abort_ends_a_handoff_during_a_pause(rig, mode):
    with ThreadPoolExecutor(1) as pool, resuming(rig.instances):
        prompt = PROMPTS[0][next(numbers) % 100 :]
        with handing_off(rig, pool, lambda: roll_out(rig.router.url, prompt)) as rollout:
            call_each(rig.decodes, "/pause_generation", mode=mode)
            call_each(rig.decodes, "/pause_generation", mode="abort")
            assert rollout.result(60).finish_reason == "abort"
    assert_idle(*rig.instances)


def test_stream_continues_if_its_decode_instance_is_updated_twice_before_its_prefill_instance(rig):
    old = update_directly(rig)["weight_version"]
    skipped = create_update(rig)
    update = create_update(rig)
    with ThreadPoolExecutor(1) as pool:
        with decoding(rig, pool, stream=True) as rollout:
            call_each(rig.decodes, "/pause_generation", mode="retract")
        with resuming(rig.decodes):
            call_each(rig.decodes, "/update_weights_from_disk", **skipped)
        wait_until(lambda: any(map(count_held, rig.decodes)), "the stream waits for its KV")
        for instances in (rig.decodes, [rig.prefill]):
            with resuming(instances):
                call_each(instances, "/pause_generation", mode="retract")
                call_each(instances, "/update_weights_from_disk", **update)
        assert rollout.result(60).versions == [old, update["weight_version"]]
    rig.checkpoints.check(rollout.result())
    assert_idle(*rig.instances)


def test_instance_that_has_released_its_memory_gets_no_requests(rig):
    released, other = rig.decodes
    assert_idle(*rig.instances)
    call_each([released], "/release_memory_occupation")
    try:
        call_each([released], "/resume_memory_occupation", tags=["weights"])
        wait_until(lambda: list_states(rig)["d0"] == "paused", "the router has checked the instance", 30)
        with ThreadPoolExecutor(6) as pool:
            responses = pool.map(lambda prompt: rig.router.post("/v1/completions", model="tiny", prompt=prompt), PROMPTS[1:7])
            assert {each.json()["kvferry"]["decode"] for each in responses} == {"d1"}
    finally:
        call_each([released], "/resume_memory_occupation")
    assert released.get("/ready").status_code == other.get("/ready").status_code == 200


def test_update_without_a_pause_holds_up_no_other_instance(rig):
    """It holds new requests back, whose other halves would keep the prefill instance's update waiting."""
    update_directly(rig)
    update = create_update(rig)
    with ThreadPoolExecutor(8) as pool:
        with decoding(rig, pool, stream=True) as running:
            [busy] = filter(count_running, rig.decodes)
            [idle] = [each for each in rig.decodes if each is not busy]
            with resuming([idle]):
                call_each([idle], "/pause_generation", mode="retract")
                wait_until(lambda: "paused" in list_states(rig).values(), "the router has seen the pause")
                updating = pool.submit(call_each, [busy], "/update_weights_from_disk", **update)
                wait_until(lambda: busy.get("/ready").status_code == 503, "the update waits", 10)
                held = pool.submit(roll_out, rig.router.url, draw_prompt(2))
                time.sleep(0.2)
                call_each([rig.prefill, idle], "/update_weights_from_disk", **update)
        updating.result()
    assert held.result().versions == [update["weight_version"]]
    for rollout in (running, held):
        rig.checkpoints.check(rollout.result())


@pytest.mark.parametrize("fields", [{"return_hidden_states": "last"}, {"prompt": PROMPTS[2:4]}])
@on_both
def test_response_without_a_trail_names_its_weights(rig, fields):
    version = update_directly(rig)["weight_version"]
    response = rig.router.post("/v1/completions", **{"model": "tiny", "prompt": PROMPTS[2], "temperature": 0} | fields)
    assert response.json()["kvferry"]["weights"] == [version]


@pytest.mark.usefixtures("wanting")
@pytest.mark.parametrize("rolling", [False, True])
@pytest.mark.parametrize("in_flight", ["keep", "abort"])
@on_both
def test_update_through_the_router_keeps_or_aborts_a_running_stream(rig, in_flight, rolling):
    old = update_directly(rig)["weight_version"]
    version, path = create_update(rig).values()
    with ThreadPoolExecutor(1) as pool, decoding(rig, pool, stream=True) as running:
        verify.call(rig.router.url, "UpdateWeights", version=version, checkpoint=path, in_flight=in_flight, rolling=rolling)
        for decode in rig.decodes:
            decode.post("/slow_down", forward_sleep_time=None)
    rollout = running.result()
    assert (rollout.finish_reason, rollout.versions) == (("abort", [old]) if in_flight == "abort" else ("length", [old, version]))
    rig.checkpoints.check(rollout)
    check_serves(rig, version)


@pytest.mark.usefixtures("wanting")
@pytest.mark.parametrize("source", ["checkpoint", "handle"])
@on_both
def test_previous_version_serves_again_after_a_failed_load(rig, source, tmp_path):
    version, path = create_update(rig).values()
    verify.call(rig.router.url, "UpdateWeights", version=version, checkpoint=path)
    broken = save_broken(create_update(rig)["model_path"], tmp_path)
    with kvferry.Client() as trainer:
        handle = trainer.publish_weights("broken", load_file(f"{path}/model.safetensors"))
    # The instances examine a checkpoint before they load it, but only a fetch shows that the trainer has left.
    with pytest.raises(AssertionError, match="the update has failed on" if source == "handle" else "cannot be loaded"):
        verify.call(rig.router.url, "UpdateWeights", version="broken", **{source: handle if source == "handle" else broken})
    wait_for_version(rig.router.url, version, 3)
    check_serves(rig, version)


@pytest.mark.usefixtures("wanting")
@on_both
def test_twenty_steps_under_traffic_survive_a_replaced_instance_and_a_restarted_router(rig):
    def restart(server):
        server.kill()
        server.start()

    def replace_instance():
        restart(rig.decodes[0])
        rig.decodes[0].wait()

    with kvferry.Client() as trainer:
        run_training_loop(
            rig.router.url,
            rig.checkpoints,
            num_instances=3,
            replace_instance=replace_instance,
            restart_router=lambda: restart(rig.router),
            publish=trainer.publish_weights,
        )


def test_overlapping_updates_of_a_paused_instance_each_get_their_own_result(rig):
    update = create_update(rig)
    call_each(rig.instances, "/pause_generation", mode="retract")
    with resuming(rig.instances), ThreadPoolExecutor(4) as pool:
        calls = [pool.submit(call_each, rig.instances, "/update_weights_from_disk", **update) for _ in range(4)]
        for call in calls:
            call.result()
    check_serves(rig, update["weight_version"])


@pytest.mark.usefixtures("wanting")
@pytest.mark.parametrize("source", ["checkpoint", "handle"])
def test_weights_that_lack_a_layer_are_refused(rig, source):
    version, path = create_update(rig).values()
    verify.call(rig.router.url, "UpdateWeights", version=version, checkpoint=path)
    partial = create_update(rig)["model_path"]
    tensors = remove_layer(partial)
    with kvferry.Client() as trainer:
        fields = {"checkpoint": partial} if source == "checkpoint" else {"handle": trainer.publish_weights("partial", tensors)}
        with pytest.raises(AssertionError, match=r"cannot be loaded.*it lacks the tensor"):
            verify.call(rig.router.url, "UpdateWeights", version="partial", **fields)
    wait_for_version(rig.router.url, version, 3)
    check_serves(rig, version)


@pytest.mark.usefixtures("wanting")
def test_instance_that_has_released_its_memory_is_updated_only_after_it_has_it_back(rig):
    released = rig.decodes[:1]
    old = update_directly(rig)["weight_version"]
    version, path = create_update(rig).values()
    call_each(released, "/release_memory_occupation")
    try:
        with pytest.raises(AssertionError, match="has released its memory"):
            verify.call(rig.router.url, "UpdateWeights", version=version, checkpoint=path)
        assert released[0].get("/model_info").json()["weight_version"] == old
    finally:
        call_each(released, "/resume_memory_occupation")
    wait_for_version(rig.router.url, version, 3)
    check_serves(rig, version)


@pytest.mark.usefixtures("wanting")
@on_both
def test_no_request_runs_on_weights_that_an_instance_has_just_loaded_by_itself(rig):
    version, path = create_update(rig).values()
    verify.call(rig.router.url, "UpdateWeights", version=version, checkpoint=path)
    check_serves(rig, version)
    call_each(rig.decodes[:1], "/update_weights_from_disk", **create_update(rig))
    for seed in range(12):
        assert roll_out(rig.router.url, draw_prompt(seed)).versions == [version]
    wait_for_version(rig.router.url, version, 3)
