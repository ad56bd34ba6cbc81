"""Compares the output of SGLang with that of transformers, which saves starting a single server."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import torch
from transformers import AutoModelForCausalLM

from tests.sglang.support.checks import Pair, assert_idle, count_sent_bytes, read_tokens


class Reference:
    """The next ``num_tokens`` tokens of ``prompts``, and their log probabilities, which show errors that keep the top token."""

    def __init__(self, path, prompts, num_tokens=8):
        model = AutoModelForCausalLM.from_pretrained(path)
        self.prompts = prompts
        self.tokens = []
        logprobs = []
        model.generation_config.eos_token_id = None
        options = {"max_new_tokens": num_tokens, "do_sample": False, "output_logits": True, "return_dict_in_generate": True}
        for prompt in prompts:
            output = model.generate(torch.tensor([prompt]), **options)
            self.tokens.append(output.sequences[0, len(prompt) :].tolist())
            logprobs.append(torch.cat(output.logits).log_softmax(-1).amax(-1))
        self.logprobs = torch.stack(logprobs).numpy()

    def check_pair(self, prefill, decode):
        sent = count_sent_bytes(prefill.wait())
        pair = Pair(prefill, decode.wait())
        with ThreadPoolExecutor(6) as pool:
            responses = list(pool.map(partial(pair.generate, num_tokens=len(self.tokens[0]), return_logprob=True), self.prompts))
        np.testing.assert_array_equal(list(map(read_tokens, responses)), self.tokens)
        logprobs = [[entry[0] for entry in each.json()["meta_info"]["output_token_logprobs"]] for each in responses]
        np.testing.assert_allclose(logprobs, self.logprobs, atol=1e-3)
        assert_idle(prefill, decode)
        assert count_sent_bytes(prefill) > sent
