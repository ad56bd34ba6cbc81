"""The vLLM connector's counts of prompt tokens and of prefill time."""

from kvferry.workers.vllm.prompt_meter import PromptMeter


def test_token_counts_by_kv_source_add_up_to_the_prompt_length():
    meter = PromptMeter()
    meter.count_prompt(100, 32, [16, 0, 32, 0])
    assert meter.take_counts() == {
        f"prompt_tokens:{name}": n for name, n in {"engine": 32, "memory": 16, "peer": 32, "computed": 20}.items()
    }
    assert meter.take_counts() == {}


def test_prefill_timing_skips_warm_up_and_small_steps_and_counts_overlapping_time_once():
    meter = PromptMeter()
    meter.start_step([4000], 4000, now=-60)
    meter.end_step(now=-1)
    meter.start_step([300, 300], 600, now=0)
    meter.start_step([396, 1, 1, 2], 400, now=1)
    meter.end_step(now=6)
    meter.start_step([20], 20, now=7)
    meter.end_step(now=10)
    meter.end_step(now=11)
    assert meter.take_counts() == {"timed_prefill_tokens": 996, "timed_prefill_seconds": 6 + 3.96}
