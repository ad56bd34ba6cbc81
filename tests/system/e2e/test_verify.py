"""The commands that ``kvferry up`` prints, on the real reference engine."""

import random
import re
import subprocess
from pathlib import Path

import numpy as np

from kvferry.cli import main
from kvferry.cli.verify.session import Session


def find_key(cluster):
    return re.search(r"#key=(\S+)", cluster.output)[1]


def test_printed_commands_work_in_another_shell(shared_cluster, tmp_path):
    def paste(name):
        [line] = [each for each in shared_cluster.output.splitlines() if f" {name} --router" in each]
        return subprocess.run(["/bin/sh", "-c", line], cwd=tmp_path, capture_output=True, text=True, check=False).stdout

    assert "2 of 2 instances ready" in paste("status")
    text = paste("verify")
    compared = "over shm; log probabilities within 0.005 of a recomputation; not compared: the KV itself"
    assert f"right      hand-off prefill-0 → decode-0: 7 prompts, {compared}" in text
    assert f"9 prompts, {compared}" in text
    assert "skipped    others   reference engine" in text
    assert "Passed: 3 right, 1 skipped." in text or "2 right, 1 slow, 1 skipped." in text  # Speed depends on the machine's load.
    shared_cluster.wait_quiet()
    key = find_key(shared_cluster)
    url = f"{shared_cluster.url}/admin/api/ListTenants"
    tenants = shared_cluster.http.post(url, json={}, headers={"authorization": f"Bearer {key}"}).json()["tenants"]
    assert {int(each["numBlocks"]) for each in tenants if each["tenant"].startswith("kvferry-verify")} == {0}
    assert not any(key in log.read_text() for log in (shared_cluster.run_dir / "logs").iterdir())


def map_store(pid):
    """Map the larger one of a worker's two arenas."""
    descriptors = Path(f"/proc/{pid}/fd").iterdir()
    arena = max((each for each in descriptors if "kvferry-arena" in str(each.resolve())), key=lambda each: each.stat().st_size)
    with arena.open("r+b") as file:
        return np.memmap(file, np.float32)


def test_wrong_kv_that_reaches_the_decode_instance_fails_the_command(shared_cluster, monkeypatch, capsys):
    shared_cluster.wait_quiet()
    pool = map_store(shared_cluster.pid("prefill-0-worker"))
    before = pool.copy()
    audit = Session.audit

    async def damage_first_prompt(session, *arguments):
        """The last prompt reuses its block."""
        answer = await audit(session, *arguments)
        if session.num_answered == 1:
            pool[pool != before] *= -1
        return answer

    tokens = random.Random(0)
    monkeypatch.setattr(Session, "draw_tokens", lambda _, name, count: tokens.choices(range(200), k=count))
    monkeypatch.setattr(Session, "audit", damage_first_prompt)
    monkeypatch.setenv("KVFERRY_ADMIN_KEY", find_key(shared_cluster))
    assert main(["verify", f"--router={shared_cluster.url}", "--skip=load,speed"]) == 1
    assert "wrong      hand-off prefill-0 → decode-0: after a prompt of 41 tokens" in capsys.readouterr().out
