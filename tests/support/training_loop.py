"""A trainer's loop over a real fleet of either engine: rollouts run all the time, and the weights change at each step.

The fleet must serve ``tiny_llama`` with seed 0 as the model "tiny", and its router must have ``verify.ADMIN_KEY``.
"""

import copy
import json
import random
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

import httpx
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, DynamicCache

from tests.fakes import verify
from tests.support.tiny_models import tiny_llama

_NUM_CLIENTS = 3
_TIE = 1e-3  # Batching can reorder logits that are this close.
_SHARED_PREFIX = random.Random(0).choices(range(256), k=96)  # KV that outlived its weights would change the tokens.

_http = httpx.Client(timeout=240, trust_env=False, limits=httpx.Limits(max_keepalive_connections=0))


@dataclass
class Rollout:
    """A greedy response. ``versions`` is its ``kvferry.weights``."""

    prompt: list
    tokens: list = field(default_factory=list)
    finish_reason: str | None = None
    versions: list | None = None


class Checkpoints:
    """Tiny checkpoints by version, with transformers as the plain engine that runs them. ``overrides`` are for ``tiny_llama``."""

    def __init__(self, directory, **overrides):
        self.paths = {}
        self.models = {}
        self._directory = directory
        self._overrides = overrides

    def create(self, version):
        """Save new weights, and return their path."""
        seed = len(self.paths) + 1
        self.paths[version] = str(tiny_llama(self._directory / f"checkpoint-{seed}", seed=seed, **self._overrides))
        self.models[version] = AutoModelForCausalLM.from_pretrained(self.paths[version])
        return self.paths[version]

    def check(self, rollout):
        """Assert that the weights which a rollout names give its tokens, one version after the other."""
        assert rollout.versions or not rollout.tokens, rollout
        if rollout.tokens:
            with torch.no_grad():
                assert self._explains(rollout, rollout.versions, DynamicCache()), f"other weights gave these tokens: {rollout}"

    def _explains(self, rollout, versions, cache):
        """Return whether ``versions`` give the tokens that follow the KV in ``cache``.

        At an update, a plain engine either keeps a running request's KV or computes it again with the new weights.
        """
        sequence = rollout.prompt + rollout.tokens
        start = cache.get_seq_length()
        logits = self._extend(versions[0], cache, sequence[start:-1])
        sampled = range(max(start, len(rollout.prompt) - 1), len(sequence) - 1)
        wrong = [at for at in sampled if logits[at - start][sequence[at + 1]] < logits[at - start].max() - _TIE]
        if not wrong or len(versions) == 1:
            return not wrong
        for switch in range(wrong[0], max(start - 1, 0), -1):
            cache.crop(switch - cache.get_seq_length())
            recomputed = DynamicCache()
            self._extend(versions[1], recomputed, sequence[:switch])
            if any(self._explains(rollout, versions[1:], each) for each in (copy.deepcopy(cache), recomputed)):
                return True
        return False

    def _extend(self, version, cache, tokens):
        """Add the KV of ``tokens`` to ``cache``, and return their logits."""
        return self.models[version](torch.tensor([tokens]), cache=cache, use_cache=True).logits[0]


def remove_layer(checkpoint):
    """Remove the first layer from a checkpoint, which stays a valid file. Return the other tensors."""
    path = f"{checkpoint}/model.safetensors"
    tensors = {name: tensor.clone() for name, tensor in load_file(path).items() if ".layers.0." not in name}
    save_file(tensors, path, {"format": "pt"})
    return tensors


def add_to_hub(cache, checkpoint):
    """Put a checkpoint into a cache of the Hugging Face Hub, and return its name there."""
    name = Path(checkpoint).name
    commit = "0" * 40
    repository = cache / f"models--trainer--{name}"
    shutil.copytree(checkpoint, repository / "snapshots" / commit)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(commit)
    return f"trainer/{name}"


def draw_prompt(seed):
    rng = random.Random(seed)
    return _SHARED_PREFIX + rng.choices(range(256), k=rng.randrange(1, 80))


def roll_out(url, prompt, num_tokens=12, *, stream=False, **fields):
    body = {"model": "tiny", "prompt": prompt, "max_tokens": num_tokens, "temperature": 0, "ignore_eos": True, "stream": stream}
    response = _http.post(f"{url}/v1/completions", json=body | {"return_token_ids": True} | fields)
    assert response.status_code == 200, response.text
    lines = [line.removeprefix("data: ") for line in response.text.split("\n") if line.startswith("data: {")]
    rollout = Rollout(prompt)
    for event in map(json.loads, lines if stream else [response.text]):
        assert "error" not in event, event
        for choice in event["choices"]:
            rollout.tokens += choice.get("token_ids") or ()
            rollout.finish_reason = choice["finish_reason"]
        rollout.versions = event.get("kvferry", {}).get("weights") or rollout.versions
    assert rollout.finish_reason == "abort" or len(rollout.tokens) == num_tokens, rollout
    return rollout


def wait_until(condition, what, seconds=240):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


def wait_for_version(url, version, num_instances):
    """Wait until that many instances are ready with a version."""

    def count_ready():
        with suppress(httpx.TransportError):
            instances = verify.call(url, "ListInstances").get("instances", ())
            return sum(each["state"] == "ready" and each.get("weights") == version for each in instances)

    wait_until(lambda: count_ready() == num_instances, f"{num_instances} instances are ready with {version}")


class Traffic:
    """Clients that send one rollout after the other, every second one as a stream.

    Attributes:
        versions: The versions whose updates have ended. A rollout must not name one before the latest at its start.
        router_is_down: A rollout may fail only if this was set while it ran.
    """

    def __init__(self, url, version):
        self.rollouts = []
        self.versions = [version]
        self.router_is_down = False
        self._url = url
        self._seeds = count()
        self._is_stopping = threading.Event()
        self._clients = []

    @contextmanager
    def running(self):
        with ThreadPoolExecutor(_NUM_CLIENTS) as pool:
            self._clients = [pool.submit(self._send_all) for _ in range(_NUM_CLIENTS)]
            try:
                yield
            finally:
                self._is_stopping.set()
        self._raise_failures()

    def wait_for_rollouts(self, version):
        def has_enough():
            self._raise_failures()
            return sum(each.versions == [version] for each in self.rollouts) >= _NUM_CLIENTS

        wait_until(has_enough, f"{version} has served rollouts")

    def _raise_failures(self):
        for client in self._clients:
            if client.done():
                client.result()

    def _send_all(self):
        while not self._is_stopping.is_set():
            seed = next(self._seeds)
            outdated = set(self.versions[:-1])
            was_down = self.router_is_down
            try:
                rollout = roll_out(self._url, draw_prompt(seed), stream=seed % 2 == 1)
            except (httpx.TransportError, AssertionError):
                if not (was_down or self.router_is_down):
                    raise
                time.sleep(0.2)
            else:
                assert outdated.isdisjoint(rollout.versions or ()), rollout
                self.rollouts.append(rollout)


def run_training_loop(url, checkpoints, *, num_instances, replace_instance, restart_router, publish=None, num_steps=20):
    """Update the fleet behind the router at ``url`` in every way, under traffic, and check each rollout. Return the rollouts.

    Args:
        replace_instance: Kills an instance, and starts one from the original checkpoint.
        restart_router: Kills the router, and starts it again at the same URL.
        publish: Returns the handle for a version and its tensors, like ``Client.publish_weights``. Every second step uses it.
    """

    def describe_step(step):
        version = f"loop/step-{step}"
        source = {"checkpoint": checkpoints.create(version)}
        if publish and step % 2:
            source = {"handle": publish(version, checkpoints.models[version].state_dict())}
        return {"version": version, **source, "in_flight": ("wait", "keep", "abort")[step % 3], "rolling": step % 5 == 4}

    first = describe_step(0)
    verify.call(url, "UpdateWeights", **first)
    traffic = Traffic(url, first["version"])
    has_restarted = False
    with traffic.running():
        for step in range(1, num_steps + 1):
            update = describe_step(step)
            version = update["version"]
            if step < num_steps // 2 or has_restarted:
                verify.call(url, "UpdateWeights", **update)
            elif has_restarted := _start_update(url, update):
                traffic.router_is_down = True
                restart_router()  # No one repeats the call.
                wait_for_version(url, version, num_instances)
            traffic.versions.append(version)
            traffic.wait_for_rollouts(version)
            traffic.router_is_down = False
            if step == num_steps // 3:
                replace_instance()
                wait_for_version(url, version, num_instances)
    assert has_restarted
    for rollout in traffic.rollouts:
        checkpoints.check(rollout)
    return traffic.rollouts


def _start_update(url, update):
    """Return True once the update has begun to pause or load instances, or False if it has ended before that was seen."""
    operation = verify.call(url, "UpdateWeights", background=True, **update)["operation"]
    headers = {"authorization": f"Bearer {verify.ADMIN_KEY}"}
    while operation["state"] == "running":
        if "; pausing" in operation.get("summary", "") or "; updating" in operation.get("summary", ""):
            return True
        time.sleep(0.005)
        operation = _http.post(f"{url}/admin/api/GetOperation", json={"id": operation["id"]}, headers=headers).json()["operation"]
    assert operation["state"] == "succeeded", operation
    return False
