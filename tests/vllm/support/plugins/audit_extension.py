"""A vLLM worker extension that plants wrong KV. It finds the blocks in vLLM's own steps, and uses nothing of the audit."""

import os
import sys
from random import Random

import torch
from vllm import _custom_ops
from vllm.distributed.kv_transfer import get_kv_transfer_group

from kvferry.workers.engine_check import intercept
from kvferry.workers.vllm.identity.watcher import WeightWatcher
from tests.vllm.support.plugins.trainer_extension import TrainerExtension

if "UCX_MM_ERROR_HANDLING" in os.environ:  # Over shared memory, NIXL needs no progress thread, which would take a core.
    import tests.vllm.support.plugins.step_recorder
if "--enable-expert-parallel" in sys.argv:
    import tests.vllm.support.plugins.parallel_extension  # noqa: F401

_start_watching = WeightWatcher.start


def _rotate_contiguous_keys(rotate, positions, query, key, *args):
    """The CPU's kernel rotates MLA's strided keys wrongly in a step of several tokens, which an audit reports."""
    rotate(positions, query, copy := key.contiguous(), *args)
    key.copy_(copy)


def _update_with_unit_strides(update, **arguments):
    """The CPU's kernels for gated delta nets refuse a strided axis of length 1, which ``contiguous`` leaves as it is."""
    for name, value in arguments.items():
        if torch.is_tensor(value) and value.stride(-1) != 1:
            arguments[name] = torch.empty(value.shape, dtype=value.dtype).copy_(value)
    return update(**arguments)


intercept(_custom_ops, "rotary_embedding", _rotate_contiguous_keys)
if any(each.startswith("--speculative-config") for each in sys.argv):
    intercept(_custom_ops, "fused_sigmoid_gating_delta_rule_update_cpu", _update_with_unit_strides)
    intercept(_custom_ops, "fused_sigmoid_gating_delta_rule_update_spec_cpu", _update_with_unit_strides)


@torch.inference_mode()
def _damage(kind, pages, table, position):
    """``pages`` is a layer's cache, or its recurrent states. ``position`` then selects one of those."""
    if kind == "state":
        for state in pages:
            state[next(filter(None, table))] = 0
    elif kind == "state bit":
        _flip_lowest_bit(pages[position][next(filter(None, table))])
    elif kind == "scale":
        pages[table] *= 1.08
    elif position < len(table):
        block = table[position]
        if kind == "bit":
            _flip_lowest_bit(pages[block])
        elif kind.startswith("drawn"):
            _flip_drawn_bits(pages[block], Random(kind))
        else:
            pages[block] = pages[block].flip(0) if kind == "heads" else pages[table[position - 1]].clone()


def _flip_lowest_bit(tensor):
    first = tensor[(0,) * tensor.ndim]
    first.view({2: torch.int16, 4: torch.int32}[first.itemsize]).bitwise_xor_(1)


def _flip_drawn_bits(page, random):
    """Flip one bit of the mantissa in one value of a float32 page, or in a run of them."""
    words = page.view(torch.int32).flatten().clone()
    first = random.randrange(len(words))
    words[first : first + random.choice((1, 1, 8, len(words)))] ^= 1 << random.randrange(23)
    page.view(torch.int32).copy_(words.view(page.shape))


def _is_received(request):
    return bool((request.sampling_params.extra_args or {}).get("kv_transfer_params", {}).get("remote_host"))


def _start_with_a_new_baseline(watcher):
    watcher._baseline = None
    return _start_watching(watcher)


class AuditExtension(TrainerExtension):
    def plant(self, kind="", layer="", position=0, rank=0, when="received", is_once=""):
        """Damage one block of a layer in each prompt that was "received", "loaded", or "computed" and is about to be stored.

        The kind "weights" instead computes prompts with the ``layer``'s parameters negated. A "computed" fault ends with the
        first cache hit, so that only what the caches have kept differs from a recomputation. With ``is_once``, "weights" ends
        after one step.
        """
        runner = self.model_runner
        connector = get_kv_transfer_group()
        execute, save = vars(self).setdefault("_undamaged", (runner.execute_model, connector.wait_for_save))
        pending = []
        is_active = bool(kind) and (kind == "weights" or self.rank == int(rank))
        scaled = set()

        def damage():
            while pending:
                number = next(n for n, each in enumerate(runner.kv_cache_config.kv_cache_groups) if layer in each.layer_names)
                cache = self.vllm_config.compilation_config.static_forward_context[layer].kv_cache
                table = pending.pop()[number]
                if kind == "scale":  # A block in the prefix cache is not received again.
                    table = [each for each in table if each not in scaled]
                    scaled.update(table)
                _damage(kind, cache, table, int(position))

        def execute_model(step, *args, **kwargs):
            nonlocal is_active
            new = [each for each in step.scheduled_new_reqs if _is_received(each) == (when == "received")]
            if when == "loaded":
                new = [each for each in new if each.num_computed_tokens]
            is_active &= when != "computed" or not any(each.num_computed_tokens for each in new)
            if is_active and kind == "weights" and step.total_num_scheduled_tokens > 1:
                self._negate(layer)  # Only within the step, so that the connector's checks of the weights see no change.
                output = execute(step, *args, **kwargs)
                self._negate(layer)
                is_active = not is_once
                return output
            pending.extend(each.block_ids for each in new if is_active and kind != "weights")
            if when != "computed":
                damage()
            return execute(step, *args, **kwargs)

        def wait_for_save():
            damage()
            save()

        runner.execute_model = execute_model
        connector.wait_for_save = wait_for_save

    def overlook_writes_while_waking(self, is_overlooked=""):
        """Take a new checksum of the parameters at each handshake, as the connector once did."""
        WeightWatcher.start = _start_with_a_new_baseline if is_overlooked else _start_watching

    @torch.inference_mode()
    def _negate(self, prefix):
        for name, parameter in self.get_model().named_parameters():
            if name.startswith(prefix):
                parameter.neg_()
