"""What ``kvferry up`` prints while its cluster starts."""

import json
from unittest import mock

import pytest

from kvferry.common.terminal import create_console
from kvferry.launch import runner

LOADING = "loading the model"
WARNING = "the sidecar decode-0 refused its engine: the pool cannot hold the engine's blocks [attach]"


@pytest.mark.parametrize("is_terminal", [False, True])
async def test_each_step_is_one_line_on_stderr_unless_stdout_is_a_terminal(is_terminal, tmp_path, monkeypatch, capsys):
    steps = [(None, b""), (503, b"{}"), (503, json.dumps({"warnings": [WARNING]}).encode())]
    responses = [step for step in steps for _ in range(2)]
    responses += [(200, b"{}"), (200, b'{"data": [{"id": "tiny"}]}')]
    monkeypatch.setattr(runner, "get", mock.Mock(side_effect=responses))
    monkeypatch.setattr(runner, "_POLL_SECONDS", 0)
    monkeypatch.setattr(runner, "_on_signal", mock.MagicMock())
    console = create_console()
    console.is_interactive = is_terminal

    async def use(running):
        console.print(running.model)
        return 0

    assert await runner._supervise([], tmp_path, "unused", tmp_path, console, use) == 0
    printed = capsys.readouterr()
    lines = [line.partition(" ")[2] for line in printed.err.splitlines()]
    if is_terminal:
        assert not lines
    else:
        assert lines == ["starting the processes", "starting the router", LOADING, f"{LOADING} ({WARNING})"]
        assert printed.out == "tiny\n"
