"""One vLLM in a process of its own, told what to do by lines of JSON: the API server's part, without its weight.

In: ``{"id", "tokens", "max_tokens", "params", "salt"}`` for a request, ``{"abort": id}``, ``{"forget": true}`` for all prompts.
``{"count": id}`` asks for the number of blocks held, ``{"digest": id}`` for one number of each block's bytes; tokens say it.
``{"reload": path}`` loads the weights of another checkpoint.
Out: ``{"ready": true}``, then for each request that ends ``{"id", "tokens", "params"}``. It ends with its input.
"""

from __future__ import annotations

import faulthandler
import json
import os
import queue
import sys
import threading
import time
import zlib
from typing import Any

from tests.vllm.support.launchers.forking import fork_workers


def main() -> None:
    faulthandler.enable()
    options = json.loads(sys.argv[1])
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # vLLM logs to standard output
    from vllm import LLM, SamplingParams
    from vllm.config import KVEventsConfig

    if options["kv_events_config"]:
        options["kv_events_config"] = KVEventsConfig(**options["kv_events_config"])
    if options["kv_transfer_config"]["kv_connector"] == "ConnectorAsOnGpu":
        from tests.vllm.support.plugins.as_on_gpu import schedule_ahead

        schedule_ahead()
    if options["tensor_parallel_size"] * options.get("pipeline_parallel_size", 1) > 1:
        fork_workers()
    engine = LLM(**options).llm_engine
    commands: queue.Queue[dict[str, Any] | None] = queue.Queue()
    threading.Thread(target=_read, args=(commands,), daemon=True).start()
    print(json.dumps({"ready": True}), file=answers)
    while True:
        while not commands.empty():
            command = commands.get()
            if command is None:
                os._exit(0)  # its daemon frees what it held
            if "abort" in command:
                engine.abort_request([command["abort"]])
                print(json.dumps({"id": command["abort"], "tokens": None, "params": None}), file=answers)
                continue
            if "count" in command:
                pool = engine.engine_core.engine_core.scheduler.kv_cache_manager.block_pool
                held = pool.num_gpu_blocks - 1 - pool.get_num_free_blocks()  # one is vLLM's own, for nothing
                print(json.dumps({"id": command["count"], "tokens": [held], "params": None}), file=answers)
                continue
            if "digest" in command:
                print(json.dumps({"id": command["digest"], "tokens": _digests(engine), "params": None}), file=answers)
                continue
            if "reload" in command:
                engine.collective_rpc("reload_weights", kwargs={"weights_path": command["reload"]})
                continue
            if "forget" in command:
                deadline = time.monotonic() + 5  # The store holds blocks until its copies have ended.
                while not (engine.reset_prefix_cache() or engine.has_unfinished_requests()) and time.monotonic() < deadline:
                    engine.step()
                continue
            extra = {"kv_transfer_params": command["params"]} if command["params"] else None
            sampling = SamplingParams(temperature=0, max_tokens=command["max_tokens"], ignore_eos=True, extra_args=extra)
            salt = {"cache_salt": command["salt"]} if command["salt"] else {}
            engine.add_request(command["id"], {"prompt_token_ids": command["tokens"], **salt}, sampling)
        # An engine without requests steps too: it may have blocks to free.
        outputs = engine.step()
        for output in outputs:
            if output.finished:
                answer = {
                    "id": output.request_id,
                    "tokens": list(output.outputs[0].token_ids),
                    "params": output.kv_transfer_params,
                    "num_cached": output.num_cached_tokens,
                }
                print(json.dumps(answer), file=answers)
        if not outputs:
            time.sleep(0.002)


def _digests(engine: Any) -> list[int]:
    layers = engine.vllm_config.compilation_config.static_forward_context.values()
    caches = [layer.kv_cache.flatten(1).contiguous().numpy() for layer in layers]
    return [zlib.crc32(b"".join(cache[block].tobytes() for cache in caches)) for block in range(len(caches[0]))]


def _read(commands: queue.Queue[dict[str, Any] | None]) -> None:
    for line in sys.stdin:
        commands.put(json.loads(line))
    commands.put(None)


if __name__ == "__main__":
    main()
