"""``kvferry bench turns`` with real SGLang servers."""

import sys

import pytest

from kvferry.config import UpConfig
from kvferry.workers import hub
from tests.kvferry.bench.real_turns import check_turns


@pytest.mark.skipif(not hub.cached(UpConfig().model), reason="this namespace cannot download the tokenizer; run `make demo` once")
def test_multi_turn_benchmark_disaggregates_requests_on_every_http_api(tmp_path):
    command = sys.executable, "-m", "tests.sglang", "bench", "turns", "--engine=sglang"
    check_turns(command, tmp_path, peer_lacks=("messages", "responses"))
