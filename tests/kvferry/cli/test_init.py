"""``kvferry init``, and the manual's recipe without an engine. tests/vllm and tests/sglang run it with theirs."""

import hashlib
import json
import os
import subprocess

import pytest

from kvferry import Client
from kvferry.cli import main
from kvferry.router.api.auth import EngineKey
from kvferry.workers.vllm.settings import add_variables, settings_of
from tests.support import production
from tests.workers.conftest import SPEC, random_kv, wait_until

PROGRAM_WORDS = {
    "kvferry",
    "init",
    "router",
    "vllm",
    "serve",
    "python",
    "sglang.launch_server",
    "helm",
    "install",
    "docker/chart",
}


def read_variables(folder, **own):
    output = subprocess.check_output([folder / "run", "env", "-0"], env={"PATH": os.defpath, **own}, text=True)
    return dict(entry.split("=", 1) for entry in output.split("\0") if entry)


@pytest.mark.parametrize(
    ("commands", "num_values"),
    [
        ([production.INIT, production.ROUTER, *production.VLLM], 7),
        ([production.INIT, production.ROUTER, production.SGLANG_POOL], 6),
        ([production.INIT, production.ROUTER, *production.SGLANG], 7),
        ([production.HELM], 5),
    ],
)
def test_recipe_needs_at_most_eight_values(commands, num_values):
    """Each distinct operand, flag value, JSON value and script counts."""
    values = set()
    for command in commands:
        for word in command:
            if word.startswith("{"):
                values.update(json.loads(word).values())
            elif not word.startswith("-") and word not in PROGRAM_WORDS:
                values.update(word.split(","))
    assert len(values) == num_values


@pytest.mark.slow
def test_recipe_secures_the_router_and_connects_a_store(tmp_path):
    with production.Production(tmp_path) as fleet:
        log = fleet.start_router()
        sizes = "--pool-bytes=4KiB", "--store-bytes=1MiB"
        fleet.start("sidecar", "fleet/engine/run", "kvferry", "daemon", "--node=n", f"--socket-dir={tmp_path}/s", *sizes)
        fleet.enter_context(Client(SPEC, tmp_path / "s", timeout=120)).put([1] * 8, random_kv(8))
        wait_until(lambda: "n.store0" in log.read_text())
        pools = json.loads(fleet.run("fleet/admin/run", "kvferry", "blocks", "--json"))
        assert [each["pool"]["cached"] for each in pools if each["node"] == "n.store0"] == [2]
        responses = [fleet.connect(holder).post("/admin/api/GetCluster", json={}) for holder in ("admin", "client", "engine")]
        assert [each.status_code for each in responses] == [200, 403, 401]
        assert not any(each["isSecurity"] for each in responses[0].json()["warnings"])
        assert production.list_warnings(log) == []


def test_second_run_renews_certificates_and_keeps_keys(tmp_path):
    assert main(["init", str(tmp_path), "--router=router.example"]) == 0
    (tmp_path / "router/api-keys.toml").write_text("# edited")
    before = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert main(["init", str(tmp_path), "--router=router.example"]) == 0
    assert {path.name for path, content in before.items() if path.read_bytes() != content} == {"tls.crt", "tls.key"}
    assert {path.suffix for path in before if path.stat().st_mode & 0o077} <= {".crt"}
    admin_key = before[tmp_path / "admin/api-key"]
    assert [path.parent.name for path, content in before.items() if admin_key in content] == ["admin"]


def test_folder_works_where_it_is_copied_and_yields_to_own_variables(tmp_path):
    directory = "redis://:it's$HOME@redis.example:6379"
    assert main(["init", str(tmp_path), "--router=[fd00::1]:443", f"--directory={directory}"]) == 0
    moved = (tmp_path / "engine").rename(tmp_path / "another place")
    engine = read_variables(moved, KVFERRY_STORE_BYTES="0")
    router = read_variables(tmp_path / "router")
    assert engine["KVFERRY_STORE_BYTES"] == "0"
    assert engine["KVFERRY_DIRECTORY"] == router["KVFERRY_DIRECTORY"] == directory
    assert engine["KVFERRY_AUDIT_KEY"] == router["KVFERRY_AUDIT_KEY"]
    assert engine["SGLANG_ADMIN_API_KEY"] == router["SGLANG_ADMIN_API_KEY"] not in ("", engine["VLLM_API_KEY"])
    assert (router["KVFERRY_HOST"], router["KVFERRY_PORT"]) == ("::", "443")
    settings = settings_of(add_variables({}, engine))
    assert (settings.sidecar, settings.mtls_dir) == ({}, moved)
    for own in ({"sidecar": False}, {"socket_dir": "/run/kvferry"}):
        assert settings_of(add_variables(own, engine)).sidecar is None


@pytest.mark.parametrize(("router", "host"), [("router.example", "::"), ("10.0.0.1", "0.0.0.0"), ("localhost", "localhost")])  # noqa: S104
def test_router_with_a_name_listens_on_both_families(tmp_path, router, host):
    """tests/system/net/test_address_families.py runs the scripts on such networks."""
    assert main(["init", str(tmp_path), f"--router={router}"]) == 0
    assert read_variables(tmp_path / "router")["KVFERRY_HOST"] == host


def test_engine_does_not_start_without_its_key(tmp_path):
    assert main(["init", str(tmp_path), "--router=router.example"]) == 0
    (tmp_path / "engine/api-key").unlink()
    with pytest.raises(subprocess.CalledProcessError):
        read_variables(tmp_path / "engine")


@pytest.mark.parametrize("router", ["0.0.0.0:80", "8080", "a b", "host:99999", "unix:/run/x", "admin.kvferry.internal"])
def test_unusable_router_address_is_refused(tmp_path, capsys, router):
    assert main(["init", str(tmp_path), f"--router={router}"]) == 2
    assert "--router cannot be" in capsys.readouterr().err
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--router=router.example:7000"], "cannot both use port 7000"),
        (["--router=router.example", "--directory=router.example:8080"], "cannot both use port 8080"),
        (["--router=https://router.example"], "without a scheme or a path"),
    ],
)
def test_address_mistake_is_explained(tmp_path, capsys, flags, message):
    assert main(["init", str(tmp_path), *flags]) == 2
    assert message in capsys.readouterr().err
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("folder", ["admin", "client"])
def test_replacement_for_a_lost_key_says_how_to_activate_it(tmp_path, capsys, folder):
    command = ["init", str(tmp_path), "--router=router.example"]
    for _ in range(2):
        assert main(command) == 0
    assert "sha256" not in capsys.readouterr().out
    key = tmp_path / folder / "api-key"
    key.unlink()
    assert main(command) == 0
    assert f'sha256 = "{hashlib.sha256(key.read_bytes()).hexdigest()}"' in capsys.readouterr().out


def test_renewal_without_the_directory_flag_does_not_drop_redis(tmp_path, capsys):
    command = ["init", str(tmp_path), "--router=router.example"]
    assert main([*command, "--directory=rediss://redis.example:6379"]) == 0
    assert main(command) == 2
    assert "Repeat --directory" in capsys.readouterr().err
    assert read_variables(tmp_path / "engine")["KVFERRY_DIRECTORY"] == "rediss://redis.example:6379"


@pytest.mark.parametrize("content", [b"k3y/+=  \n", b" k3y/+=\r\n", "k3y/+=".encode("utf-8-sig"), "k3y/+=\r\n".encode("utf-16")])
def test_engines_and_the_router_read_the_same_key_from_an_edited_file(tmp_path, content):
    command = ["init", str(tmp_path), "--router=router.example"]
    assert main(command) == 0
    for name in ("router/engine-api-key", "router/engine-admin-key", "engine/api-key", "engine/engine-admin-key"):
        (tmp_path / name).write_bytes(content)
    assert EngineKey(tmp_path / "router/engine-api-key").file.get() == "k3y/+="
    assert read_variables(tmp_path / "router")["SGLANG_ADMIN_API_KEY"] == "k3y/+="
    engine = read_variables(tmp_path / "engine")
    assert engine["VLLM_API_KEY"] == engine["SGLANG_ADMIN_API_KEY"] == "k3y/+="
    assert main(command) == 0
    assert 'api-key: "k3y/+="' in (tmp_path / "engine/sglang-decode.yaml").read_text()
