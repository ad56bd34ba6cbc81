"""What transformers computes by itself."""

import torch

from tests.support.tiny_models import EOS, VOCAB_SIZE


def generate(model, prompt, max_tokens, eos=(EOS,)):
    """Return the greedy output, including its EOS."""
    ids = torch.tensor([list(prompt)])
    output = model.model.generate(
        ids,
        attention_mask=torch.ones_like(ids),
        do_sample=False,
        max_new_tokens=max_tokens,
        eos_token_id=list(eos),
        pad_token_id=0,
    )
    return output[0, len(prompt) :].tolist()


def next_logits(model, ids):
    """Return the logits ``[vocab]`` after a whole sequence."""
    with torch.inference_mode():
        return model.model(input_ids=torch.tensor([list(ids)])).logits[0, -1]


def prompt_of(rng, num_tokens):
    return [rng.randrange(VOCAB_SIZE) for _ in range(num_tokens)]
