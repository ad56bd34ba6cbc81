"""A model whose every token is a hash of all that determines it. The engines and the oracle share this, and nothing else.

KV is represented by its provenance: a tuple with the first position, the weights and the adapter of each run of tokens.
"""

from __future__ import annotations

_THINK = 1
_END_OF_PROMPT = 2
_FIRST_WORD = 1000
_NUM_WORDS = 50_000


def render(text, template):
    """Return the tokens of a prompt. The first two of its numbers are the output positions between which the model reasons."""
    words = [_FIRST_WORD + int(each) for each in text.split()]
    return (*words, *[_FIRST_WORD] * template, _END_OF_PROMPT)


def compute_kv(weights, adapter):
    return ((0, weights, adapter),)


def extend_kv(kv, position, weights, adapter):
    """Return the provenance after a step at ``position``."""
    return kv if kv[-1][1:] == (weights, adapter) else (*kv, (position, weights, adapter))


def sample_token(tokens, kv, image, temperature, sample):
    """Return the token after ``tokens``, which are the prompt and the output so far. Odd tokens are reasoning."""
    position = len(tokens) - tokens.index(_END_OF_PROMPT) - 1
    is_reasoning = tokens[0] <= _FIRST_WORD + position < tokens[1]
    if is_reasoning and not position:
        return _THINK
    word = hash((tokens, kv, image or "", temperature, sample)) % _NUM_WORDS
    return _FIRST_WORD + 2 * word + is_reasoning


def detokenize(token):
    return "<think>" if token == _THINK else f"w{token} "


def parse(token, has_parser, includes_reasoning):
    """Return the delta of a token's event, which is empty if the reasoning parser consumes the token."""
    if not (has_parser and token % 2):
        return {"content": detokenize(token)}
    return {"reasoning": detokenize(token)} if includes_reasoning and token != _THINK else {}
