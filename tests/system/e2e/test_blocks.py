"""``kvferry blocks`` over a real cluster: what is stored where, why requests found it or did not, and for how long it is kept."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

import pytest

from kvferry.cli import main
from tests.system.e2e.cluster_process import ClusterProcess, wait_until

pytestmark = pytest.mark.e2e

PROMPT = "A tenant asks for what another one has asked for before. "  # 57 tokens: 3 blocks of 16
Blocks = Callable[..., Any]


@pytest.fixture
def blocks(shared_cluster: ClusterProcess, capsys: pytest.CaptureFixture[str]) -> Blocks:
    """Runs one action; what it prints as JSON, or an error's one line."""

    def run(*arguments: str) -> Any:
        status = main(["blocks", *arguments, "--json", f"--router={shared_cluster.url}"])
        said = capsys.readouterr()
        return json.loads(said.out) if status == 0 else said.err

    return run


def ask(cluster: ClusterProcess, namespace: str, prompt: str) -> str:
    """The id of a request that was answered. Its prompt is stored before its last token is said."""
    body = {"model": cluster.model, "prompt": prompt, "max_tokens": 4, "temperature": 0, "ignore_eos": True}
    answer = cluster.http.post(f"{cluster.url}/v1/completions", json=body, headers={"x-kvferry-namespace": namespace})
    return str(answer.raise_for_status().json()["id"])


def fates(explained: list[dict[str, Any]], node: str) -> list[tuple[int, int, str]]:
    (lookup,) = [each for each in explained if each["node"] == node]
    return [(part["first"], part["blocks"], part["outcome"]) for part in lookup["parts"]]


def test_miss_explanation_says_that_only_another_tenant_had_sent_the_prompt(
    shared_cluster: ClusterProcess, blocks: Blocks
) -> None:
    prompt = "Nobody else asks for this: " + PROMPT[27:]
    first, other, again = (blocks("explain", ask(shared_cluster, namespace, prompt)) for namespace in ("red", "blue", "red"))
    assert fates(first, "prefill-0") == fates(other, "prefill-0") == [(0, 3, "never_stored")]
    assert fates(again, "prefill-0") == [(0, 3, "found")]
    causes = [{each["cause"]: each["num_tokens"] for each in lookup["misses"]} for (lookup,) in (first, other, again)]
    assert causes == [{"new_content": 57}, {"other_tenant": 48, "new_content": 9}, {"below_block": 9}]
    assert "no node has a record of request 'cmpl-0'" in blocks("explain", "cmpl-0")


def test_hits_and_misses_are_counted_by_namespace_without_revealing_its_name_to_tenants(
    shared_cluster: ClusterProcess, blocks: Blocks
) -> None:
    for _ in range(2):
        ask(shared_cluster, "green", PROMPT)
    (green,) = [each for each in blocks("namespaces") if each["namespace"] == "green"]
    assert (green["found"], green["missed"]) == (3, {"never_stored": 3})
    found = f'kvferry_prompt_blocks_total{{namespace="{green["label"]}",node="prefill-0.store0",outcome="found"}} 3.0'
    metrics = f"{shared_cluster.url}/metrics"  # which are half a second old at most
    wait_until(lambda: found in shared_cluster.http.get(metrics).text, 60, found)
    sent = f'kvferry_namespace_sent_bytes_total{{namespace="{green["label"]}",node="prefill-0"}} [1-9]'
    wait_until(lambda: re.search(sent, shared_cluster.http.get(metrics).text) is not None, 60, sent)
    assert "green" not in shared_cluster.http.get(metrics).text
    assert "green" not in shared_cluster.http.get(f"{shared_cluster.url}/admin/state.json").text


def test_prompt_is_found_pinned_and_evicted_by_text_and_by_key(shared_cluster: ClusterProcess, blocks: Blocks) -> None:
    tail = "This part is of one prompt alone, and long enough for blocks. "
    ask(shared_cluster, "grey", PROMPT + tail)
    ask(shared_cluster, "grey", PROMPT + tail[::-1])
    text = (PROMPT + tail, "--namespace=grey")
    assert [(each["node"], each["stored"], each["blocks"]) for each in blocks("find", *text)] == [
        ("prefill-0", 7, 7),
        ("decode-0", 7, 7),
    ]
    (listed,) = [each["prompts"] for each in blocks("list", "--node=decode-0", "--most=2")]
    assert [(prompt["namespace"], prompt["blocks"], prompt["pin"]) for prompt in listed] == [("grey", 7, None)] * 2
    key = listed[1]["key"][:12]

    assert [each["blocks"] for each in blocks("pin", key, "--hard")] == [7, 7]
    ((found,),) = [each["prompts"] for each in blocks("find", key, "--node=decode-0")]
    assert (found["key"], found["pin"]) == (listed[1]["key"], "hard")
    assert "no blocks were evicted" in blocks("evict", *text)
    assert [each["blocks"] for each in blocks("unpin", *text)] == [7, 7]

    assert [each["blocks"] for each in blocks("evict", *text, "--node=prefill-0")] == [4]
    assert [each["stored"] for each in blocks("find", *text)] == [3, 7]
    assert [each["blocks"] for each in blocks("evict", *text, "--node=decode-0")] == [4]
    evicted = ask(shared_cluster, "grey", PROMPT + tail)
    assert fates(blocks("explain", evicted), "prefill-0") == [(0, 3, "found"), (3, 4, "evicted")]
    log = (shared_cluster.run_dir / "logs" / "decode-0-daemon.log").read_text()
    assert "kvferry.audit did=evict" in log
    assert "by=kvferry-router@ipv4:127.0.0.1:" in log


def test_blocks_migrate_command_copies_a_prompts_kv_to_another_node_given_the_prompt_text(
    shared_cluster: ClusterProcess, blocks: Blocks
) -> None:
    text = ("This prompt is wanted on another node than the one that forgets it. ", "--namespace=brown")
    ask(shared_cluster, "brown", text[0])
    assert [each["blocks"] for each in blocks("evict", *text, "--node=decode-0")] == [4]
    copied = blocks("migrate", *text, "--to=decode-0")
    assert {name: copied[name] for name in ("from", "to", "blocks", "copied")} == {
        "from": "prefill-0",
        "to": "decode-0",
        "blocks": 4,
        "copied": 4,
    }
    assert [(each["node"], each["stored"]) for each in blocks("find", *text)] == [("prefill-0", 4), ("decode-0", 4)]
    assert "there is no other node 'decode-9" in blocks("migrate", *text, "--to=decode-9")
    assert [each["blocks"] for each in blocks("evict", *text, "--node=prefill-0")] == [4]
    assert blocks("migrate", *text, "--to=prefill-0")["copied"] == 4
    assert fates(blocks("explain", ask(shared_cluster, "brown", text[0])), "prefill-0") == [(0, 4, "found")]
