"""The routes of SGLang that the router does not serve. A test checks that each of the installed SGLang's is served or is here."""

from __future__ import annotations

from kvferry.router.backends.proxy.refused_routes import ASK_EACH_INSTANCE, Refusal

_USE_PLAIN_SERVER = "Send it directly to an SGLang server without --disaggregation-mode."

REFUSALS = (
    Refusal(
        paths=(
            *("/pause_generation", "/continue_generation", "/release_memory_occupation", "/resume_memory_occupation"),
            *("/checkpoint/prepare", "/checkpoint/restore", "/scale_elastic_ep", "/pd_role_switch", "/set_internal_state"),
            *("/hicache/storage-backend", "/unified-cache/external-linker", "/add_external_corpus", "/remove_external_corpus"),
            *("/start_profile", "/stop_profile", "/set_trace_level", "/configure_logging", "/freeze_gc", "/slow_down"),
            *("/start_expert_distribution_record", "/stop_expert_distribution_record", "/dump_expert_distribution_record"),
            "/dumper/{method}",
        ),
        why="it changes the state of one instance",
        hint=ASK_EACH_INSTANCE,
    ),
    Refusal(
        paths=(
            *("/checkpoint/status", "/is_scaling_elastic_ep", "/list_external_corpora", "/get_hicache_l3_cache_layout"),
            *("/remote_instance_transfer_engine_info", "/get_remote_instance_transfer_engine_info"),
            *("/get_weights_by_name", "/weights_checker"),
        ),
        why="it describes one instance",
        hint=ASK_EACH_INSTANCE,
    ),
    Refusal(
        paths=(
            *("/update_weights_from_disk", "/update_weights_from_tensor", "/update_weights_from_distributed"),
            *("/update_weights_from_ipc", "/plugin_weight_update", "/begin_weight_update", "/end_weight_update"),
            *("/update_weight_version", "/init_weights_update_group", "/destroy_weights_update_group"),
            *("/init_weights_send_group_for_remote_instance", "/send_weights_to_remote_instance"),
        ),
        why="a trainer sends weights to each instance's own ranks",
        hint=f"{ASK_EACH_INSTANCE} The router follows the update.",
    ),
    Refusal(
        paths=("/load_lora_adapter_from_tensors",),
        why="the router cannot keep the tensors for instances that start later",
        hint=f"{ASK_EACH_INSTANCE} Or save the adapter, and use /load_lora_adapter with an admin key.",
    ),
    Refusal(
        paths=("/flush_cache", "/hicache/storage-backend/clear"),
        why="it empties a cache of one instance for all tenants",
        hint=f"{ASK_EACH_INSTANCE} To start from a cold cache in the whole fleet, use a new cache_salt.",
    ),
    Refusal(
        paths=("/open_session", "/close_session", "/v1/responses/{id}", "/v1/responses/{id}/cancel"),
        why="SGLang's instances share no sessions and no stored responses",
        hint="Send the whole conversation in each request; its prefix is cached.",
    ),
    Refusal(
        paths=("/encode", "/classify", "/v1/classify", "/v1/embeddings", "/v2/embed"),
        why="it needs an embedding or reward model, which has no decode phase to disaggregate",
        hint=_USE_PLAIN_SERVER,
    ),
    Refusal(
        paths=("/v1/audio/transcriptions", "/v1/realtime"),
        why="SGLang cannot hand its requests from a prefill to a decode instance",
        hint=_USE_PLAIN_SERVER,
    ),
    Refusal(
        paths=("/api/chat", "/api/generate", "/api/tags", "/api/show"),
        why="SGLang cannot hand the requests of the Ollama API from a prefill to a decode instance",
        hint="Use /v1/chat/completions, /v1/completions and /v1/models.",
    ),
    Refusal(
        paths=("/vertex_generate",),
        why="it only wraps /generate for Vertex AI's single-server containers",
        hint="Send the instances' prompts to /generate as a list.",
    ),
    Refusal(
        paths=("/docs", "/docs/oauth2-redirect", "/redoc"),
        why="the page would run third-party scripts on the dashboard's origin",
        hint="Read /openapi.json, or open the page on an instance.",
    ),
)
