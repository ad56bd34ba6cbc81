"""Situations that the generator does not produce. Many have the token counts of misses that the engines' users reported."""

import json
import random
import string
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvferry.errors import InvalidRequestError
from kvferry.router.misses import attribution, prompts
from kvferry.router.misses.causes import Cause
from kvferry.router.misses.diagnostics import Sent, SentPrompts
from kvferry.router.misses.memory import PromptMemory, Variant
from kvferry.stored import LookupPart, MissReason
from tests.fakes.miss_world import CHAT, MESSAGES, RESPONSES, TEXT, Tracking, create_monitor

BASE = Variant("base", "", ())


def split(body):
    return prompts.split(body, {}, 1)


def write(num_tokens, seed=0):
    return "".join(random.Random(f"{num_tokens} {seed}").choices(string.ascii_lowercase, k=4 * num_tokens))


def chat(*texts, **fields):
    """Return a body with a system message, and then the user's and the assistant's in turn."""
    roles = ["system", *["user", "assistant"] * len(texts)]
    messages = [
        text if isinstance(text, dict) else {"role": role, "content": text} for role, text in zip(roles, texts, strict=False)
    ]
    return {"messages": messages, **fields}


class Instance:
    def __init__(self, block_tokens=16, **attributes):
        self.tracking = Tracking()
        self.monitor = create_monitor("a", block_tokens, 10**7 // block_tokens, **attributes)

    def dispatch(self, body, path=CHAT, **options):
        return self.tracking.dispatch(path, json.dumps(body).encode(), self.monitor, **options)

    def send(self, body, num_tokens, num_cached, path=CHAT, response=None, **options):
        """Return the cause and the detail of most missed tokens."""
        misses = self.dispatch(body, path, **options)(num_tokens, num_cached, response)
        assert sum(each.num_tokens for each in misses) == num_tokens - num_cached
        cause, _, detail = max(misses, key=lambda each: each.num_tokens)
        return cause, detail


def test_miss_of_a_system_prompt_shorter_than_a_block_is_attributed_to_block_size():
    instance = Instance(784, has_states=True)
    instance.send(chat(write(240), write(100, 1)), 350, 0)
    assert instance.send(chat(write(240), write(100, 2)), 350, 0) == (Cause.BELOW_BLOCK, "blocks of 784 tokens")


@pytest.mark.parametrize("system", ["", write(50)])
def test_first_prompt_with_two_similar_messages_is_new_content(system):
    body = chat(system, f"One: {write(100)}", "No", f"Two: {write(100)}")
    misses = Instance().dispatch(body)(260, 0, None)
    assert [(each.cause, each.num_tokens) for each in misses] == [(Cause.NEW_CONTENT, 260)]


def test_missed_partial_block_is_not_blamed_on_eviction_if_the_instance_reports_no_block_size():
    instance = Instance()
    instance.monitor = create_monitor("a", 0, 0)
    instance.send(chat("", write(1030)), 1030, 0)
    assert instance.send(chat("", write(1030)), 1030, 1024) == (Cause.BELOW_BLOCK, "blocks of 16 tokens")


def test_adding_tools_that_the_chat_template_ignores_is_still_diagnosed_as_a_cache_hit():
    instance = Instance(128)
    body = {"input": write(294)}
    first = {"id": "resp_1"}
    second = {"id": "resp_2"}
    instance.send(body, 294, 0, RESPONSES, first)
    body |= {"tools": [{"name": write(20)}], "prompt_cache_options": {"comparison_response_id": first["id"]}}
    assert instance.send(body, 294, 256, RESPONSES, second)[0] is Cause.BELOW_BLOCK
    assert second["prompt_cache_diagnostics"] == {"type": "cache_hit"}


def test_miss_is_attributed_to_block_size_if_the_prompt_is_shorter_than_the_engines_smallest_cache_hit():
    instance = Instance(2, hit_tokens=4096)
    instance.send(chat("", write(2048)), 2048, 0)
    assert instance.send(chat("", write(2048)), 2048, 0) == (Cause.BELOW_BLOCK, "blocks of 4096 tokens")


def test_miss_of_the_block_that_speculative_decoding_drops_is_attributed_to_block_size():
    instance = Instance(1536, has_states=True)
    for num_tokens, num_cached in ((4000, 1536), (2500, 0)):
        instance.send(chat("", write(num_tokens)), num_tokens, 0)
        assert instance.send(chat("", write(num_tokens)), num_tokens, num_cached)[0] is Cause.BELOW_BLOCK


@pytest.mark.parametrize("path", [CHAT, TEXT])
def test_miss_is_attributed_to_missing_recurrent_state_if_it_was_saved_after_the_prompts_diverge(path):
    instance = Instance(528, has_states=True)
    for seed, cause in enumerate((Cause.NEW_CONTENT, Cause.NO_STATE)):
        texts = write(1600), write(600, seed)
        assert instance.send(chat(*texts) if path == CHAT else {"prompt": "".join(texts)}, 2200, 0, path)[0] is cause


def test_next_chat_turns_miss_is_blamed_on_recurrent_state_that_was_saved_past_the_shared_prefix():
    instance = Instance(64, has_states=True)
    turns = [write(100), write(900)]
    instance.send(chat(*turns), 1026, 0)
    assert instance.send(chat(*turns, "OK", write(50)), 1090, 0)[0] is Cause.NO_STATE


@pytest.mark.parametrize("drops_billing", [False, True])
def test_anthropic_billing_header_is_diagnosed_as_a_system_prompt_change_unless_the_engine_strips_it(drops_billing):
    instance = Instance()
    for turn in range(2):
        system = [{"type": "text", "text": text} for text in (f"x-anthropic-billing-header: cch={turn};", write(4800))]
        body = {"system": system, "messages": [{"role": "user", "content": "hi"}], "diagnostics": {"previous_message_id": "m0"}}
        num_cached = 4800 * turn * drops_billing
        response = {"id": f"m{turn}"}
        cause, _ = instance.send(body, 4810, num_cached, MESSAGES, response, drops_billing=drops_billing)
    assert cause is (Cause.BELOW_BLOCK if drops_billing else Cause.SYSTEM_CHANGED)
    assert (response["diagnostics"] is None) == drops_billing


def as_block(message):
    return message | {"content": [{"type": "text", "text": message["content"], "cache_control": {"type": "ephemeral"}}]}


@pytest.mark.parametrize("path", [CHAT, MESSAGES])
@pytest.mark.parametrize("role", ["system", "user"])
def test_miss_is_attributed_to_eviction_even_if_message_content_changes_from_a_text_block_to_a_string(path, role):
    instance = Instance()
    first = {"role": role, "content": write(3000)}
    instance.send({"messages": [as_block(first)]}, 3000, 0, path)
    instance.tracking.clock.advance(600)
    turn = {"messages": [first, as_block({"role": "user", "content": write(50)})]}
    assert instance.send(turn, 3050, 0, path)[0] is Cause.EVICTED


@pytest.mark.parametrize(("num_cached", "kind"), [(2992, "cache_hit"), (2976, "cache_miss")])
def test_changed_message_is_not_reported_as_a_miss_if_all_blocks_of_the_earlier_prompt_hit(num_cached, kind):
    instance = Instance()
    messages = chat("", write(3000), write(100), write(100, 1))["messages"][1:]
    instance.send({"input": messages[:1]}, 3000, 0, RESPONSES, {"id": "r1"})
    body = {"input": [each | {"type": "message"} for each in messages], "prompt_cache_options": {"comparison_response_id": "r1"}}
    misses = instance.dispatch(body, RESPONSES)(3400, num_cached, response := {})
    assert response["prompt_cache_diagnostics"]["type"] == kind
    assert (Cause.MESSAGE_CHANGED in [each.cause for each in misses]) == (kind == "cache_miss")


@pytest.mark.parametrize(
    ("name", "first", "second"),
    [
        ("image_data", "cat.png", "dog.png"),
        ("audio_data", write(100_000, 1), write(100_000, 2)),
        ("media_io_kwargs", {"video": {"num_frames": 8}}, {"video": {"num_frames": 16}}),
        ("max_dynamic_patch", None, 6),
        ("truncation_side", "left", "right"),
        ("add_special_tokens", None, False),
    ],
    ids=lambda value: str(value)[:20],
)
def test_miss_cause_names_the_request_option_that_changed_the_tokenization(name, first, second):
    instance = Instance()
    instance.send({"prompt": write(1000), name: first}, 1000, 0, TEXT)
    assert instance.send({"prompt": write(1000), name: second}, 1000, 0, TEXT) == (Cause.OPTIONS_CHANGED, name)


@pytest.mark.parametrize("is_joined", [False, True])
def test_prompt_hashing_ignores_an_anthropic_billing_header_line_but_not_the_text_after_it(is_joined):
    def hash_parts(*texts):
        content = "\n".join(texts) if is_joined else [{"type": "text", "text": text} for text in texts]
        return prompts.split({"messages": [{"role": "system", "content": content}]}, {}, 1, drops_billing=True).pack_hashes()

    header = 'x-anthropic-billing-header: cch="1\\n";'
    assert hash_parts(header, "Be brief.") == hash_parts("Be brief.") != hash_parts(header, "Be thorough.")
    assert hash_parts(f'Explain :"{header}') != hash_parts(f'Explain :"{header}2')


@pytest.mark.parametrize(
    ("fields", "kind"),
    [({"role": "tool", "tool_call_id": f"chatcmpl-tool-{'0' * 32}"}, "text"), ({"role": "user"}, "input_text")],
)
def test_message_content_hashes_the_same_as_a_plain_string_and_as_a_single_text_part(fields, kind):
    contents = "Hello", [{"type": kind, "text": "Hello"}], [{"text": "Hello", "type": kind}]
    assert len({split({"input": [fields | {"content": each}]}).pack_hashes() for each in contents}) == 1


def test_cache_miss_from_a_timestamp_is_attributed_to_a_changed_system_prompt():
    instance = Instance()
    causes = [instance.send(chat(f"It is 12:0{n}. {write(900)} Request {n}.", write(40, n)), 960, 0)[0] for n in range(2)]
    assert causes == [Cause.NEW_CONTENT, Cause.SYSTEM_CHANGED]


@pytest.mark.parametrize("path", [CHAT, TEXT])
@pytest.mark.parametrize("num_tokens", [300, 1100, 1500, 4000])
def test_new_text_before_a_fixed_ending_is_new_content_but_an_edit_anywhere_is_a_changed_message(path, num_tokens):
    def find_causes(*texts):
        instance = Instance()
        for text in texts:
            body = chat("", text) if path == CHAT else {"prompt": text}
            misses = instance.dispatch(body, path)(num_tokens, 0)
        return {each.cause for each in misses} - {Cause.BELOW_BLOCK}

    ending = write(num_tokens * 3 // 10)
    documents = [write(num_tokens * 7 // 10, seed) + ending for seed in range(2)]
    assert find_causes(*documents) == {Cause.NEW_CONTENT}
    original = documents[0]
    new_start = write(num_tokens // 10)
    assert find_causes(original, new_start + original[len(new_start) :]) == {Cause.MESSAGE_CHANGED}
    for position in range(0, len(original) * 3 // 4, len(original) // 40):
        edited = f"{original[:position]}12:00{original[position:]}"
        assert Cause.MESSAGE_CHANGED in find_causes(original, edited), position


def test_system_message_that_the_template_moves_to_the_start_is_a_system_changed_miss():
    instance = Instance()
    turns = [write(1800), write(60000)]
    instance.send(chat(*turns), 61800, 0)
    cause, detail = instance.send(chat(*turns, "OK", write(20), {"role": "system", "content": "A reminder."}), 61850, 1792)
    assert (cause, detail.split(" is ")[0]) == (Cause.SYSTEM_CHANGED, "message 4")


@pytest.mark.parametrize("ranks", [(None, None), (0, 3)])
def test_turn_on_another_data_parallel_rank_is_a_routed_elsewhere_miss(ranks):
    instance = Instance(256, rank_loads=[0] * 4)
    turns = [write(100), write(30000)]
    instance.send(chat(*turns), 30100, 0, rank=ranks[0])
    assert instance.send(chat(*turns, "OK", write(50)), 30160, 0, rank=ranks[1])[0] is Cause.ROUTED_ELSEWHERE


def test_miss_of_a_recent_prompt_is_not_attributed_to_eviction_if_the_engine_never_had_a_cache_hit():
    instance = Instance()
    body = chat(write(100), write(3000))
    assert [instance.send(body, 3100, 0)[0] for _ in range(3)] == [Cause.NEW_CONTENT, Cause.UNEXPLAINED, Cause.UNEXPLAINED]
    instance.tracking.clock.advance(600)
    assert instance.send(body, 3100, 0) == (Cause.EVICTED, "last used 602 s before")
    instance.tracking.clock.advance(600)
    instance.monitor.mirror = SimpleNamespace(is_complete=True, ranks=[SimpleNamespace(cleared_at=0, removed_at=0)])
    assert instance.send(body, 3100, 0)[0] is Cause.UNEXPLAINED, "its KV events show no eviction"
    instance.monitor.has_prefix_cache = False
    assert instance.send(body, 3100, 0)[0] is Cause.CACHE_OFF


def test_prefix_that_is_still_being_computed_is_a_not_ready_miss():
    instance = Instance()
    instance.dispatch(chat(write(3000), "one"))
    assert instance.send(chat(write(3000), "two"), 3010, 0)[0] is Cause.NOT_READY


def test_miss_cause_reflects_the_cache_at_request_time_even_if_it_is_attributed_later():
    instance = Instance()
    instance.tracking.flushes = False
    finish_earlier = instance.dispatch(chat(write(3000), "one"))
    misses = instance.dispatch(chat(write(3000), "two"))(3010, 0)
    finish_earlier(3010, 0)
    instance.tracking.ledger.flush()
    assert misses[0].cause is Cause.NOT_READY


def test_image_counts_as_its_tokens_and_not_as_its_bytes():
    image = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": f"data:image/png;base64,{write(200_000)}"}}]}
    instance = Instance()
    instance.send(chat(write(10), image, "OK", write(9000, 1)), 10_000, 0)
    assert instance.send(chat(write(10), image, "OK", write(9000, 2)), 10_000, 992)[0] is Cause.NEW_CONTENT


def test_miss_attribution_includes_the_conversation_behind_previous_response_id():
    instance = Instance()
    first = {"instructions": write(500), "input": write(2000)}
    instance.send(first, 2500, 0, RESPONSES, {"id": "r1"})
    turn = {"input": write(20), "previous_response_id": "r1", "prompt_cache_options": {"comparison_response_id": "r1"}}
    assert instance.send(turn | {"instructions": write(500)}, 2530, 2496, RESPONSES, hit := {})[0] is Cause.NEW_CONTENT
    assert instance.send(turn, 2030, 0, RESPONSES, miss := {})[0] is Cause.SYSTEM_CHANGED, "instructions are not inherited"
    assert [each["prompt_cache_diagnostics"]["type"] for each in (hit, miss)] == ["cache_hit", "cache_miss"]
    assert instance.send(turn | {"previous_response_id": "r0"}, 2530, 0, RESPONSES)[0] is Cause.UNEXPLAINED


@pytest.mark.parametrize(
    ("field", "reason"),
    [
        ({"reasoning": {"effort": "high"}}, "reasoning_effort_changed"),
        ({"text": {"format": {"type": "json_object"}}}, "text_format_changed"),
        ({"text": {"verbosity": "low"}}, "verbosity_changed"),
    ],
)
def test_cache_diagnostics_blame_a_changed_request_option_only_on_a_cache_miss(field, reason):
    instance = Instance()
    body = {"input": write(1000), "prompt_cache_options": {"comparison_response_id": "r1"}}
    instance.send(body, 1000, 0, RESPONSES, {"id": "r1"})
    instance.send(body | field, 1000, 0, RESPONSES, miss := {})
    instance.send(body | field, 1000, 992, RESPONSES, hit := {})
    expected = {"type": "cache_miss", "reason": reason, "cache_missed_tokens": 1000, "comparison_reusable_tokens": 1000}
    assert [each["prompt_cache_diagnostics"] for each in (miss, hit)] == [expected, {"type": "cache_hit"}]


@pytest.mark.parametrize(
    ("setting", "store_tokens", "num_cached", "cause"),
    [
        ("--hicache-size", 50_000, 0, Cause.HOST_POOL),
        ("", 50_000, 0, Cause.EVICTED),
        ("--hicache-size", 10_000, 0, Cause.EVICTED),
        ("--hicache-size", 0, 0, Cause.EVICTED),
        ("--hicache-size", 50_000, 800, Cause.EVICTED),
    ],
    ids=["short", "large enough", "full store", "no store", "too little to load"],
)
def test_host_pool_is_blamed_only_for_what_the_store_could_have_delivered(setting, store_tokens, num_cached, cause):
    memory = PromptMemory()
    for num_computed in 0, 20_000:
        match = memory.add("", split(chat("", write(1000))), BASE)
        match.visit.instance = "a"
        match.visit.num_tokens = 1000
        match.visit.ready_at = 0
        match.visit.num_computed = num_computed
    match.visit.num_cached = num_cached
    seen = attribution.Circumstances(1, 16, free_tokens=2000, store_tokens=store_tokens, short_host_pool=setting)
    miss = attribution.attribute(match, seen)[0]
    assert miss.cause is cause
    assert (miss.detail == "raise --hicache-size") == (cause is Cause.HOST_POOL)


@pytest.mark.parametrize(
    ("evidence", "cause", "detail"),
    [
        ({"num_stored": 992, "may_fetch": False}, Cause.SLOW_FETCH, "the placement chose to recompute it"),
        ({"num_stored": 992}, Cause.SLOW_FETCH, "the sidecar did not restore it"),
        ({"num_stored": 992, "lookup": [LookupPart(0, 62, MissReason.PEER_UNREACHABLE)]}, Cause.FETCH_FAILED, "peer unreachable"),
        (
            {"lookup": [LookupPart(0, 62, MissReason.EVICTED, "the pool was full", 42)]},
            Cause.EVICTED,
            "evicted from the store 42 s before: the pool was full",
        ),
        ({"lookup": [LookupPart(0, 62, MissReason.NEVER_STORED)]}, Cause.ROUTED_ELSEWHERE, "last on a"),
    ],
)
def test_cache_miss_cause_reflects_what_the_kv_stores_report_about_the_prefix(evidence, cause, detail):
    memory = PromptMemory()
    for instance in "ab":
        match = memory.add("", split(chat("", write(1000))), BASE)
        match.visit.instance = instance
        match.visit.num_tokens = 1000
    assert attribution.attribute(match, attribution.Circumstances(0, 16, **evidence))[0] == (cause, 992, detail)


def test_prompt_history_is_bounded_and_keeps_recently_used_prompts():
    memory = PromptMemory(max_hashes=2000)
    sent = SentPrompts(50_000)
    kept = chat(write(100), write(100, -1))
    for number in range(500):
        match = memory.add("", prompt := split(chat(write(50, number), write(60, number))), BASE)
        sent.add("", str(number), Sent.from_prompt(prompt, match.visit, 0))
        assert memory.add("", split(kept), BASE).extends == (number > 0)
    for _ in range(500):
        memory.add("", split(kept), BASE)
    assert len(memory._index) < 2100
    assert len(memory._visits) < 200
    assert (sent.get("", "0"), sent.get("other", "499"), bool(sent.get("", "499"))) == (None, None, True)


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-1, 9) | st.floats() | st.sampled_from(["", "user", "system", "\ud800", "x" * 9000]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["role", "content", "text", "cache_control", "previous_message_id"]), inner, max_size=3)
    ),
    max_leaves=8,
)
FIELDS = ["messages", "input", "prompt", "text", "tools", "system", "reasoning", "diagnostics", "previous_response_id", "echo"]


@given(st.lists(st.dictionaries(st.sampled_from(FIELDS), VALUES, max_size=4), max_size=4), st.data())
def test_attributed_misses_add_up_to_the_uncached_tokens_for_any_request(bodies, data):
    instance = Instance()
    path = data.draw(st.sampled_from([CHAT, MESSAGES, RESPONSES]))
    for body in bodies * 2:
        num_tokens = data.draw(st.integers(1, 500))
        num_cached = data.draw(st.integers(-1, 600))
        try:
            misses = instance.dispatch(body, path, drops_billing=True)(num_tokens, num_cached, {"id": "user"})
        except InvalidRequestError:
            assert "diagnostics" in body
        else:
            assert sum(each.num_tokens for each in misses) == num_tokens - min(max(num_cached, 0), num_tokens)


def test_guide_lists_every_miss_cause():
    guide = (Path(__file__).parents[3] / "docs/operate/ttft.md").read_text()
    assert [each for each in Cause if not (each.description and f"`{each}`" in guide)] == []


def test_missing_count_of_cached_tokens_does_not_look_like_a_hit(caplog):
    tracking = Tracking()
    monitor = create_monitor("a", 16, 100)
    body = {"messages": [{"role": "user", "content": write(400)}], "diagnostics": {"previous_message_id": None}}
    for _ in range(2):
        tracking.dispatch(MESSAGES, json.dumps(body).encode(), monitor)(400, None, response := {"id": "msg_1"})
        assert response["kvferry"] == {"misses": None}
    assert caplog.text.count("--enable-prompt-tokens-details") == 1


@pytest.mark.parametrize("change", ["none", "gone", "stopping", "restarted"])
def test_miss_is_blamed_on_the_restart_of_the_instance_that_had_the_prefix(change):
    instance = Instance()
    first = instance.monitor
    instance.send(chat("", write(1024)), 1024, 0)
    first.is_leaving = change == "stopping"
    if change == "restarted":
        first.restarted_at = instance.tracking.clock.now() + 1
    if change == "gone":
        instance.tracking.ledger.in_service.clear()
    instance.monitor = create_monitor("b", 16, 1000)
    expected = (Cause.ROUTED_ELSEWHERE, "last on a") if change == "none" else (Cause.CACHE_RESET, "a has stopped or restarted")
    assert instance.send(chat("", write(1024)), 1024, 0) == expected
