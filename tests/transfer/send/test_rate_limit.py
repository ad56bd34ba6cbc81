import pytest

from kvferry.common.values import parse_rate
from kvferry.transfer.send.rate_limit import Pacer, RateLimiter

RATE = 10**9


def simulate(background, limiter=None, start=0.0):
    """Return the fraction of the cap that each saturated link gets in 2 s, if its thread wakes up 1 ms late."""
    limiter = limiter or RateLimiter(RATE)
    pacers = [Pacer(limiter) for _ in background]
    due = [start] * len(background)
    sent = [0] * len(background)
    while (now := min(due)) < start + 2:
        link = due.index(now)
        while (when := pacers[link].schedule(limiter.max_frame_bytes, now, is_background=background[link])) <= now:
            pacers[link].consume(limiter.max_frame_bytes)
            sent[link] += limiter.max_frame_bytes
        due[link] = when + 0.001
    return [each / 2 / RATE for each in sent]


@pytest.mark.parametrize("background", [[False], [True], [False] * 8, [True] * 4])
def test_links_of_equal_priority_share_the_send_rate_limit_equally(background):
    assert simulate(background) == pytest.approx([1 / len(background)] * len(background), abs=0.005)


def test_background_traffic_gets_a_sixteenth_of_the_send_rate_while_a_handoff_competes():
    handoff, *others = simulate([False] + [True] * 8)
    assert (handoff, sum(others)) == pytest.approx((15 / 16, 1 / 16), abs=0.01)


def test_rate_limiter_neither_allows_extra_bytes_after_idle_time_nor_counts_it_as_throttled():
    limiter = RateLimiter(RATE)
    simulate([False] * 3, limiter)
    assert simulate([False], limiter, start=100) == pytest.approx([1], abs=0.005)
    assert 2 < limiter.throttled_seconds < 4.1


def test_retried_send_is_charged_to_the_rate_limiter_only_once():
    pacer = Pacer(RateLimiter(RATE))
    pacer.limiter.reserve(RATE, 0, is_background=False)
    assert {pacer.schedule(RATE, now, is_background=False) for now in (0, 0.5, 1, 2)} == {0.995}


@pytest.mark.parametrize(
    ("spellings", "rate"),
    [
        ("100Gbit|100gbit|100 Gbit/s|100Gbps|100gbps|100Gb/s|100 Gbits/sec|100GBit|12.5GB/s| 12.5GB |12.5GBps|1.25e+10", 12.5e9),
        ("1GiB/s|1024MiB|8Gibit|1 GiByte/s", 2**30),
        ("0|off|Unlimited|0Gbit", 0),
    ],
)
def test_rate_spellings_are_parsed(spellings, rate):
    assert {parse_rate(each) for each in spellings.split("|")} == {rate}


@pytest.mark.parametrize("text", ["100G", "100", "-1Gbit", "fast", "1GB/min", "nan", "1e99GB", "/s"])
def test_ambiguous_and_invalid_rates_are_refused(text):
    with pytest.raises(ValueError, match=r"bit|negative|too large"):
        parse_rate(text)
