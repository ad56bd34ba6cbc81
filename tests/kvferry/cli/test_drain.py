"""``kvferry drain`` where there is nothing to drain."""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from kvferry.cli import main
from kvferry.errors import NotFoundError
from kvferry.proto import admin_pb2 as pb
from kvferry.router.admin.control import actions
from kvferry.router.admin.control.fleet import Fleet


class State(BaseHTTPRequestHandler):
    """A router that knows one node, where nobody listens."""

    def do_GET(self) -> None:
        self.send_response(200 if self.path == "/admin/state.json" else 404)
        self.end_headers()
        self.wfile.write(json.dumps({"nodes": [{"node": "gone", "control": "127.0.0.1:1"}]}).encode())

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base class calls it so
        pass


@pytest.fixture
def router() -> Iterator[str]:
    server = HTTPServer(("127.0.0.1", 0), State)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    thread.join()
    server.server_close()


@pytest.mark.parametrize("command", [["drain"], ["blocks", "drain"]], ids=" ".join)
def test_unknown_node_name_is_an_error_that_lists_the_known_ones(
    router: str, capsys: pytest.CaptureFixture[str], command: list[str]
) -> None:
    assert main([*command, "decode-7", "gone", f"--router={router}"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "no node decode-7" in line
    assert "knows gone" in line
    assert "absolute path of its --socket-dir" in line


def test_a_node_that_does_not_answer_is_not_drained(router: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["drain", "gone", "--json", "--timeout=0", f"--router={router}"]) == 1
    (outcome,) = json.loads(capsys.readouterr().out)
    assert outcome["node"] == "gone"
    assert "did not reach its peer" in outcome["error"]


def test_unreachable_router_is_a_one_line_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["drain", "decode-0", "--router=http://127.0.0.1:1"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "no router answers" in line
    assert "Connection refused" in line
    assert "--router" in line


@pytest.mark.parametrize("spelling", ["{}", "http://{}/v1", " HTTP://{}/v1/ ", "{}/", "http://{}/admin"])
def test_drain_accepts_a_router_url_with_or_without_a_scheme_or_path(router, spelling, capsys):
    assert main(["drain", "decode-0", "--router", spelling.format(router.removeprefix("http://"))]) == 2
    assert "knows gone" in capsys.readouterr().err


@pytest.mark.parametrize("suffix", ["", "/v1"])
def test_command_says_how_to_remove_an_engine_without_a_sidecar(router, suffix, capsys):
    assert main(["drain", router + suffix, f"--router={router}"]) == 2
    assert "--prefill or --decode" in capsys.readouterr().err


async def test_api_says_how_to_remove_an_engine_without_a_sidecar():
    with pytest.raises(NotFoundError, match="--prefill or --decode"):
        await actions.drain(Fleet(None, dict, None), pb.DrainInstanceRequest(instance="http://engine:8000"), pb.Operation())
