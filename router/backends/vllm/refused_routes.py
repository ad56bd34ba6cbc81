"""The routes of vLLM that the router does not serve. A test checks that each of the installed vLLM's is served or is here."""

from __future__ import annotations

from kvferry.router.backends.proxy.refused_routes import ASK_EACH_INSTANCE, Refusal

REFUSALS = (
    Refusal(
        paths=(
            *("/sleep", "/wake_up", "/release_kv_cache_memory", "/pause", "/resume", "/checkpoint/prepare"),
            *("/checkpoint/restore", "/collective_rpc", "/scale_elastic_ep", "/v1/fault_tolerance/apply"),
            *("/start_profile", "/stop_profile", "/fault_tolerance/apply"),
        ),
        why="it changes the state of one instance",
        hint=ASK_EACH_INSTANCE,
    ),
    Refusal(
        paths=(
            *("/is_sleeping", "/is_paused", "/is_scaling_elastic_ep", "/checkpoint/status", "/v1/fault_tolerance/status"),
            *("/server_info", "/kv_event_sources", "/get_world_size", "/weight_info", "/weight_checker"),
            "/fault_tolerance/status",
        ),
        why="it describes one instance",
        hint=ASK_EACH_INSTANCE,
    ),
    Refusal(
        paths=(
            *("/init_weight_transfer_engine", "/shutdown_weight_transfer_engine", "/start_weight_update"),
            *("/start_draft_weight_update", "/update_weights", "/finish_weight_update", "/update_weight_version"),
        ),
        why="a trainer sends weights to each instance's own ranks",
        hint=f"{ASK_EACH_INSTANCE} The router follows the update.",
    ),
    Refusal(
        paths=("/reset_prefix_cache", "/reset_mm_cache", "/reset_encoder_cache"),
        why="it empties a cache of one instance for all tenants",
        hint=f"{ASK_EACH_INSTANCE} To start from a cold cache in the whole fleet, use a new cache_salt.",
    ),
    Refusal(
        paths=("/abort_requests",),
        why="it can abort all requests of an instance, and vLLM checks no API key for it",
        hint="Close the request's connection, or use /inference/v1/abort_requests.",
    ),
    Refusal(
        paths=("/docs", "/docs/oauth2-redirect", "/redoc"),
        why="the page would run third-party scripts on the dashboard's origin",
        hint="Read /openapi.json, or open the page on an instance.",
    ),
)
