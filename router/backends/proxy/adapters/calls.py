"""The requests with which a router changes and reads an instance's adapters. A failure here blames no instance."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from kvferry.common.protocol.adapters import LOAD_PATH, RECEIPTS_QUERY, UNLOAD_PATH, VERSION_HEADER, Receipt
from kvferry.errors import KvferryError
from kvferry.router.backends.proxy.adapters.plan import Order, Result
from kvferry.router.backends.proxy.monitor import ProxyMonitor
from kvferry.router.fleet.instances import SGLANG, VLLM
from kvferry.router.fleet.lag import running_timeout
from kvferry.router.payloads.bodies import write

CALL_SECONDS = 600.0
"""A load may download the adapter, and SGLang's unload waits for the adapter's requests."""

SGLANG_KEY_VARIABLE = "SGLANG_ADMIN_API_KEY"
"""SGLang's adapter and abort routes take its admin key instead of its API key. SGLang itself reads this variable too."""

_LIST_SECONDS = 10.0
_SERVER_ERRORS = tuple(range(500, 600))  # vLLM refuses an invalid adapter with 500.


def get_path(engine: str, *, is_load: bool) -> str:
    path = LOAD_PATH if is_load else UNLOAD_PATH
    return f"/v1{path}" if engine == VLLM else path


def get_sglang_admin_headers() -> dict[str, str]:
    key = os.environ.get(SGLANG_KEY_VARIABLE, "").strip()
    return {"authorization": f"Bearer {key}"} if key else {}


async def send_order(monitor: ProxyMonitor, order: Order, headers: Mapping[str, str], *, replaces: bool = False) -> Result:
    """Send an order, and list the instance's adapters again. With ``replaces``, a load first unloads what has its name."""
    if replaces and order.is_loaded and order.name in monitor.adapter_paths:
        result = await post(monitor, write({"lora_name": order.name}), headers, is_load=False)
        if result.status != 200:
            return result
    result = await post(monitor, order.body, {**headers, VERSION_HEADER: str(order.version)}, is_load=order.is_loaded)
    await refresh(monitor, headers)
    return result


async def post(monitor: ProxyMonitor, body: bytes, headers: Mapping[str, str], *, is_load: bool) -> Result:
    client = monitor.client
    engine = monitor.instance.kv_format.engine
    path = get_path(engine, is_load=is_load)
    headers = {**headers, "content-type": "application/json"}
    if engine == SGLANG:
        headers |= get_sglang_admin_headers()
    try:
        async with running_timeout(CALL_SECONDS):
            with await client.open(path, headers, body, allowed=_SERVER_ERRORS) as response:
                return Result(client.name, response.status, await response.read(), response.headers.get("content-type", ""))
    except TimeoutError:
        return Result(client.name, 0, f"no response in {CALL_SECONDS:g} s".encode())
    except KvferryError as error:
        return Result(client.name, 0, (error.why or error.what).encode())


async def refresh(monitor: ProxyMonitor, headers: Mapping[str, str]) -> None:
    """Update the monitor's models and adapters, if the instance lists them."""
    with suppress(TimeoutError, KvferryError):
        async with running_timeout(_LIST_SECONDS):
            await monitor.list_models({**headers, **monitor.client.key.get_headers()})


async def fetch_receipts(monitor: ProxyMonitor) -> dict[str, Receipt] | None:
    """Return an instance's receipts by adapter, or None if it did not respond. Without kvferry's plug-in, it has none."""
    try:
        async with running_timeout(_LIST_SECONDS):
            _, body = await monitor.client.fetch(f"/v1/models?{RECEIPTS_QUERY}")
        return msgspec.json.decode(body, type=dict[str, Receipt])
    except msgspec.DecodeError:
        return {}
    except (TimeoutError, KvferryError):
        return None
