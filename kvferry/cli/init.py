"""``kvferry init``: write the certificates, keys and settings of a secure deployment with a store.

Each kind of host gets a folder with only the secrets that it needs. The folder's script ``run`` exports the settings as variables
and then executes its arguments, because an engine takes its keys in no other way. A folder works wherever it is copied.
"""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import shlex
from collections.abc import Mapping
from datetime import datetime, timedelta
from pathlib import Path
from urllib.parse import urlsplit

from kvferry.cli.certs import open_authority
from kvferry.common.listeners import choose_wildcard
from kvferry.common.printable import escape_unprintable
from kvferry.common.text_files import parse_secret
from kvferry.config.mtls import InitConfig
from kvferry.errors import ConfigError
from kvferry.security import PeerRole, is_loopback
from kvferry.security.authority import read_hosts

_HTTP_PORT = 8080  # An engine on the same host has 8000.
_DIRECTORY_PORT = 7000
_ROLES = {"router": PeerRole.ROUTER, "engine": PeerRole.SIDECAR, "admin": PeerRole.ADMIN}
_SCRIPT_HEAD = """#!/bin/sh
# Runs a command with this folder's settings. Flags and variables of your own override them. `kvferry init` rewrites this file.
set -ae
: "${1:?expected a command to run}"
folder=$(dirname -- "$(readlink -f -- "$0")")
"""
# Only the engine's host can tell which family the router's name has there.
_ENGINE_HOST = """# Engines listen only on IPv4 by default, and have no variable for that.
case " $* " in
*" --host"[\\ =]*) ;;
*"vllm serve "* | *"sglang serve "* | *" sglang.launch_server "*)
    if ! getent ahostsv4 {router} >/dev/null 2>&1 && getent ahostsv6 {router} >/dev/null 2>&1; then set -- "$@" --host ::; fi ;;
esac
"""
_HICACHE = {
    "backend_name": "kvferry",
    "module_path": "kvferry.workers.sglang.hicache",
    "class_name": "KvferryStorage",
    "interface_v1": 1,
}


def run(config: InitConfig) -> int:
    """Write the folders and print what each is for. Raises ConfigError if the directory is unusable."""
    root = config.output
    router = urlsplit(f"//{config.router}")
    host = router.hostname or ""
    port = router.port or _HTTP_PORT
    url = f"https://{_join(host, port)}"
    directory = config.directory or _join(host, _DIRECTORY_PORT)
    if directory == _join(host, port):
        hint = "Give --router or --directory another port."
        raise ConfigError(f"the router's API and its directory cannot both use port {port}", hint=hint)
    try:
        _check_directory(config)
        expires_at = _write_certificates(config, host)
        notices = _write_client_keys(root)
        engine_key = _write_engine_keys(root)
        _write_router_script(root / "router", host, port, config.directory)
        _write_engine_script(root / "engine", host, directory)
        _write_sglang_configs(root / "engine", _choose_engine_host(host), engine_key)
        _write_admin_script(root / "admin", url)
    except (OSError, UnicodeError) as error:
        raise ConfigError(f"cannot use {root}", why=str(error)) from error
    purposes = {
        "router": "copy to the router's host:  router/run kvferry router",
        "engine": "copy to each engine's host: engine/run COMMAND, for vLLM or SGLang",
        "admin": "for operators:              admin/run kvferry verify",
        "client": f"ca.crt and api-key for {url}",
        "ca": "the CA; keep it off the cluster",
    }
    print(f"Certificates valid until {expires_at:%Y-%m-%d}:")
    for name, purpose in purposes.items():
        print(escape_unprintable(f"  {root}/{name:<6}  {purpose}"))
    for notice in notices:
        print(escape_unprintable(notice))
    return 0


def _check_directory(config: InitConfig) -> None:
    """Raise ConfigError if a repeated command would take Redis out of the scripts, because it omits ``--directory``."""
    script = config.output / "router/run"
    if not config.directory and script.exists() and "KVFERRY_DIRECTORY=" in script.read_text():
        hint = "Repeat --directory, or delete that file to use the router's embedded directory."
        raise ConfigError(f"{script} names a Redis directory, but this command names none", hint=hint)


def _write_certificates(config: InitConfig, host: str) -> datetime:
    root = config.output
    lifetime = timedelta(days=config.days)
    authority = open_authority(root)
    for name, role in _ROLES.items():
        authority.issue(root / name, f"kvferry-{role.value}", [role.dns_name], lifetime)
    (root / "client").mkdir(exist_ok=True)
    (root / "client/ca.crt").write_bytes(authority.pem)
    hosts = dict.fromkeys([host, "localhost", *read_hosts(root / "router/https"), *config.hosts])
    return authority.issue(root / "router/https", "kvferry-server", list(hosts), lifetime)


def _write_client_keys(root: Path) -> list[str]:
    """Create the router's missing API keys, and return a notice for each new one that its existing key file lacks."""
    key_file = root / "router/api-keys.toml"
    entries = []
    notices = []
    for role, folder in (("user", "client"), ("admin", "admin")):
        path = root / folder / "api-key"
        is_new = not _has_key(path)
        digest = hashlib.sha256(_ensure_key(path).encode()).hexdigest()
        if is_new and key_file.exists():
            notices.append(f'{path} is new. It works once the entry "{role}" in {key_file} has sha256 = "{digest}"')
        entries.append(f'[[keys]]\nname = "{role}"\nrole = "{role}"\nsha256 = "{digest}"\n')
    if not key_file.exists():  # The operator adds and revokes keys there.
        _write_private(key_file, "\n".join(entries))
    return notices


def _write_engine_keys(root: Path) -> str:
    """Create the missing keys that the router shares with the engines, and return the engines' API key."""
    _write_private(root / "engine/audit-key", _ensure_key(root / "router/audit-key"))
    _write_private(root / "engine/engine-admin-key", _ensure_key(root / "router/engine-admin-key"))
    engine_key = _ensure_key(root / "router/engine-api-key")
    _write_private(root / "engine/api-key", engine_key)
    return engine_key


def _has_key(path: Path) -> bool:
    return path.exists() and bool(path.read_bytes().strip())


def _ensure_key(path: Path) -> str:
    if not _has_key(path):
        _write_private(path, secrets.token_hex(32))
    try:
        return parse_secret(path.read_bytes())
    except ValueError as error:
        raise ConfigError(f"cannot use {path}", why=str(error)) from None


def _write_router_script(folder: Path, host: str, port: int, directory: str) -> None:
    listen_host = host if is_loopback(host) else choose_wildcard(host)
    variables = {
        "KVFERRY_HOST": listen_host,
        "KVFERRY_PORT": str(port),
        "KVFERRY_HTTP_CERT_FILE": "$folder/https/tls.crt",
        "KVFERRY_HTTP_KEY_FILE": "$folder/https/tls.key",
        "KVFERRY_API_KEYS_FILE": "$folder/api-keys.toml",
        "KVFERRY_ENGINE_API_KEY_FILE": "$folder/engine-api-key",
        "SGLANG_ADMIN_API_KEY": _format_key_reader("engine-admin-key"),
        "KVFERRY_AUDIT_KEY": '$(cat "$folder/audit-key")',
    }
    if "://" in directory:
        variables["KVFERRY_DIRECTORY"] = shlex.quote(directory)
    else:
        variables["KVFERRY_DIRECTORY_LISTEN"] = shlex.quote(directory or _join(listen_host, _DIRECTORY_PORT))
    _write_script(folder, variables)


def _write_engine_script(folder: Path, router_host: str, directory: str) -> None:
    variables = {
        "KVFERRY_SIDECAR": "true",
        "KVFERRY_DIRECTORY": shlex.quote(directory),
        "KVFERRY_STORE_BYTES": "auto",
        "KVFERRY_AUDIT_KEY": '$(cat "$folder/audit-key")',
        "VLLM_API_KEY": _format_key_reader("api-key"),
        "SGLANG_ADMIN_API_KEY": _format_key_reader("engine-admin-key"),
    }
    _write_script(folder, variables, "" if is_loopback(router_host) else _ENGINE_HOST.format(router=shlex.quote(router_host)))


def _write_admin_script(folder: Path, url: str) -> None:
    variables = {
        "KVFERRY_ROUTER": shlex.quote(url),
        "KVFERRY_HTTP_CA_FILE": "$folder/ca.crt",
        "KVFERRY_ADMIN_KEY_FILE": "$folder/api-key",
    }
    _write_script(folder, variables)


def _format_key_reader(name: str) -> str:
    """Return a shell word that reads an API key as the router does: without an editor's spaces, CR or byte order mark."""
    return f"$(LC_ALL=C tr -cd '!-~' <\"$folder/{name}\")"


def _write_script(folder: Path, variables: Mapping[str, str], commands: str = "") -> None:
    """Write a folder's ``run``. The values of ``variables`` are shell words, and ``commands`` follow them."""
    words = {"KVFERRY_MTLS_DIR": "$folder", **variables}
    lines = [f'[ -n "${name}" ] || {name}={word}\n' for name, word in words.items()]
    _write_private(folder / "run", "".join([_SCRIPT_HEAD, *lines, commands, 'exec "$@"\n']), 0o700)


def _write_sglang_configs(folder: Path, host: str, api_key: str) -> None:
    """Write the files for SGLang's ``--config``, because it has no variables for these settings."""
    shared = {"host": host, "api-key": api_key, "page-size": 64, "disaggregation-transfer-backend": "kvferry"}
    store = {
        "enable-hierarchical-cache": True,
        "hicache-storage-backend": "dynamic",
        "hicache-storage-backend-extra-config": json.dumps(_HICACHE),
    }
    files = {
        "sglang.yaml": shared | store,
        "sglang-prefill.yaml": {"disaggregation-mode": "prefill"} | shared | store,
        "sglang-decode.yaml": {"disaggregation-mode": "decode"} | shared,
    }
    for file_name, settings in files.items():
        lines = [f"{name}: {json.dumps(value)}\n" for name, value in settings.items()]
        _write_private(folder / file_name, "".join(lines))


def _write_private(path: Path, text: str, mode: int = 0o600) -> None:
    with open(path, "w", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        file.write(text)


def _choose_engine_host(router_host: str) -> str:
    """SGLang listens on one family only. If the router's name turns out to lack IPv4, the script overrides this."""
    if is_loopback(router_host):
        return router_host
    return "::" if ":" in router_host else "0.0.0.0"  # noqa: S104


def _join(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
