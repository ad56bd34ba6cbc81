"""A streamed completion and chat whose output is the same on every instance."""

from tests.support.tiny_models import VOCAB_SIZE

TEXT = "/v1/completions"
CHAT = "/v1/chat/completions"
QUESTION = "What does the quick brown fox do, and why does the lazy dog put up with it?"
PROMPTS = {TEXT: {"prompt": QUESTION}, CHAT: {"messages": [{"role": "user", "content": QUESTION}]}}
# The model emits random bytes, so half of all seams follow an incomplete character. It must not emit special tokens.
GREEDY = {
    "model": "tiny",
    "temperature": 0,
    "stream": True,
    "stream_options": {"include_usage": True},
    "logit_bias": dict.fromkeys(range(256, VOCAB_SIZE), -100),
}
