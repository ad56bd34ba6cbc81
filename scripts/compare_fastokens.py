"""Checks that an engine tokenizes and detokenizes alike with and without fastokens. It needs no GPU and no weights.

Run it with the engine's Python: compare_fastokens.py {vllm,sglang} MODEL...
"""

from __future__ import annotations

import argparse
import importlib
import os
import random
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any

# A kind of check, its input and its result.
Observation = tuple[str, Any, Any]

_LONG_CHAT_CHARS = 250_000
_CODE = (
    *(
        "def ",
        "return",
        "self._x",
        "camelCase",
        "HTTPServer",
        "0x1F",
        "1e-9",
        "->",
        "!==",
        "//",
        "/*",
        "{",
        "}",
        "();",
        '"',
        "\\",
    ),
    *("</div>", "https://a.example/b?c=1", "'s", "'LL", "'Re", "n't", " the", " ", "\n", "\r\n", "\n    ", "\n\t\t", "\x1b[0m"),
)
_EMOJI = ("\U0001f469", "\U0001f4bb", "\u200d", "\U0001f3fd", "\ufe0f", "\u2764", "\U0001f1ef\U0001f1f5", "1\u20e3", "\U0001fae8")
_SPACES = " \t\n\r\x0b\x0c\x1c\x85\xa0\u2003\u200b\u2028\u2581\u3000\ufeff"
_SCRIPTS = {
    "CJK": ((0x3000, 0x30FF), (0x4E00, 0x9FA5), (0xAC00, 0xD7A3), (0xFF01, 0xFF9F), (0x20000, 0x2A6D6)),
    "combining marks": ((0x61, 0x7A), (0xC0, 0x17F), (0x300, 0x36F), (0x621, 0x652), (0x901, 0x94D), (0x1100, 0x11F9)),
    "control characters": ((0, 0xFF),),
    "rare characters": ((0x100, 0xD7FF), (0xE000, 0x1FFFF), (0x20000, 0x33FFF)),
}
# A tokenizer that fails on one of these characters would otherwise fail on every long text, and show nothing else.
_UNMIXED = ("mixed", "control characters", "rare characters")


class Texts:
    """Draws text on which tokenizers tend to disagree."""

    def __init__(self, rng: random.Random, added_tokens: list[str]) -> None:
        self._rng = rng
        self._words = {
            "code": _CODE,
            "emoji": (*_EMOJI, " ", "a"),
            "added tokens": (*added_tokens, *(each[:-1] for each in added_tokens)) or _CODE,
        }
        self.kinds = [*self._words, *_SCRIPTS, "whitespace", "digits", "mixed"]

    def draw(self, kind: str) -> str:
        pieces = []
        for _ in range(self._rng.randint(1, 24)):
            pieces.append(self._draw_piece(kind))
            pieces.append(self._rng.choice(("", "", "", " ", "\n", "'s", ".")))
        return "".join(pieces)

    def draw_chat(self, num_chars: int) -> list[dict[str, str]]:
        messages: list[dict[str, str]] = []
        while num_chars > 0 or len(messages) % 2 == 0:
            content = "".join(self.draw("code") for _ in range(40)) + self.draw("mixed")
            messages.append({"role": "assistant" if len(messages) % 2 else "user", "content": content})
            num_chars -= len(content)
        return messages

    def _draw_piece(self, kind: str) -> str:
        rng = self._rng
        if kind == "mixed":
            kind = rng.choice([each for each in self.kinds if each not in _UNMIXED])
        if kind in self._words:
            return rng.choice(self._words[kind])
        if kind in _SCRIPTS:
            return chr(rng.randint(*rng.choice(_SCRIPTS[kind])))
        length = rng.randint(1, 3000 if rng.random() < 0.01 else 9)
        if kind == "whitespace":
            return rng.choice((" ", "\n", rng.choice(_SPACES))) * length
        return "".join(rng.choices(rng.choice(("0", "0123456789", "1\xb2\xbd\u0663\u2167\uff11")), k=length))


class Vllm:
    def load(self, model: str, *, with_fastokens: bool, trust_remote_code: bool) -> Any:
        os.environ["VLLM_USE_FASTOKENS"] = str(int(with_fastokens))
        return importlib.import_module("vllm.tokenizers").get_tokenizer(model, trust_remote_code=trust_remote_code)

    def stream(self, tokenizer: Any, prompt: list[int], output: list[int], *, skips_special: bool) -> list[str]:
        """Return the text that the API server streams for each token."""
        params = importlib.import_module("vllm.sampling_params").SamplingParams(skip_special_tokens=skips_special)
        request = SimpleNamespace(request_id="", prompt_token_ids=prompt, prompt_embeds=None, sampling_params=params)
        module = importlib.import_module("vllm.v1.engine.detokenizer")
        detokenizer = module.IncrementalDetokenizer.from_new_request(tokenizer, request)
        deltas = []
        for token in output:
            detokenizer.update([token], stop_terminated=False)
            deltas.append(detokenizer.get_next_output_text(finished=False, delta=True))
        return deltas


class Sglang:
    def load(self, model: str, *, with_fastokens: bool, trust_remote_code: bool) -> Any:
        backend = "fastokens" if with_fastokens else "huggingface"
        module = importlib.import_module("sglang.srt.hf_transformers.tokenizer")
        return module.get_tokenizer(model, tokenizer_backend=backend, trust_remote_code=trust_remote_code)

    def stream(self, tokenizer: Any, prompt: list[int], output: list[int], *, skips_special: bool) -> list[str]:
        """Return the text of each token with its context, from which the detokenizer process cuts what it streams."""
        windows = [prompt[-5:] + output[: index + 1] for index in range(len(output))]
        return list(tokenizer.batch_decode(windows, skip_special_tokens=skips_special))


def observe(engine: Vllm | Sglang, tokenizer: Any, reference: Any, seed: int, num_texts: int) -> Iterator[Observation]:
    """Run the checks on ``tokenizer``. Their inputs depend only on ``reference`` and ``seed``."""
    rng = random.Random(seed)
    texts = Texts(rng, sorted(reference.get_added_vocab()))
    yield "vocabulary", "", sorted(tokenizer.get_vocab().items())  # A request moves only if the two instances agree on it.
    yield "special tokens", "", sorted(tokenizer.all_special_ids)
    for kind in texts.kinds * num_texts:
        text = texts.draw(kind)
        yield f"IDs of {kind}", text, _attempt(tokenizer.encode, text, add_special_tokens=rng.random() < 0.5)
    vocabulary = range(len(reference) + 8)  # Models pad their vocabulary.
    for _ in range(num_texts):
        for ids in (reference.encode("a" + texts.draw("mixed"))[:32], rng.choices(vocabulary, k=16)):
            cut = rng.randint(1, len(ids))
            skips = rng.random() < 0.5
            yield "decoded text", ids, _attempt(tokenizer.decode, ids, skip_special_tokens=skips)
            yield "streamed text", (cut, ids), _attempt(engine.stream, tokenizer, ids[:cut], ids[cut:], skips_special=skips)
    chat = texts.draw_chat(_LONG_CHAT_CHARS)
    for messages in (chat[:-2], chat):  # The second turn meets whatever the first has left in a cache.
        if reference.chat_template:
            text = tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True)
        else:
            text = "\n".join(each["content"] for each in messages)
        yield "IDs of long chats", text, _attempt(tokenizer.encode, text, add_special_tokens=False)


def _attempt(call: Callable[..., Any], *args: Any, **options: Any) -> Any:
    try:
        return call(*args, **options)
    except Exception as error:  # noqa: BLE001 - A failure is a result to compare.
        return error


def list_differences(expected: list[Observation], actual: list[Observation]) -> list[str]:
    """Describe each kind of check that has a different result, with its shortest input."""
    totals = Counter(kind for kind, _, _ in expected)
    examples: dict[str, list[str]] = {}
    for (kind, given, wanted), (_, _, result) in zip(expected, actual, strict=True):
        if wanted != result:
            examples.setdefault(kind, []).append(f"{given!a:.200} gives {result!a:.200} instead of {wanted!a:.200}")
    return [f"{kind}: {len(found)} of {totals[kind]} differ; {min(found, key=len)}" for kind, found in examples.items()]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("engine", choices=("vllm", "sglang"))
    parser.add_argument("models", nargs="+", help="Hugging Face names or directories")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--texts", type=int, default=300, help="the number of texts of each kind")
    parser.add_argument("--trust-remote-code", action="store_true")
    args = parser.parse_args()
    if args.texts < 1:
        parser.error("--texts must be at least 1")
    for package in (args.engine, "fastokens"):
        if find_spec(package) is None:
            parser.error(f"{sys.executable} has no {package}; run this script with the engine's Python")
    engine = Vllm() if args.engine == "vllm" else Sglang()

    # fastokens patches the whole process, so all results without it come first.
    references = []
    for model in args.models:
        reference = _attempt(engine.load, model, with_fastokens=False, trust_remote_code=args.trust_remote_code)
        if isinstance(reference, Exception):
            parser.error(f"cannot load the tokenizer of {model}: {reference}")
        references.append((model, reference, list(observe(engine, reference, reference, args.seed, args.texts))))

    status = 0
    for model, reference, expected in references:
        tokenizer = _attempt(engine.load, model, with_fastokens=True, trust_remote_code=args.trust_remote_code)
        if isinstance(tokenizer, Exception):
            print(f"{model}: FAILS to load with fastokens: {tokenizer}")
            status = 1
            continue
        differences = list_differences(expected, list(observe(engine, tokenizer, reference, args.seed, args.texts)))
        backend = type(getattr(tokenizer, "backend_tokenizer", tokenizer)).__module__.partition(".")[0]
        if backend != "fastokens":
            print(f"{model}: FAILS to use fastokens, because the engine loads this tokenizer with {backend}")
            status = 1
            continue
        print(f"{model}: {'DIFFERS' if differences else 'same'} in {len(expected)} checks, with the backend {backend}")
        for difference in differences:
            print(f"  {difference}")
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
