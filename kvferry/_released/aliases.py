"""Keeps released import paths working after a module or name has moved.

Importing ``kvferry`` installs the import hook that serves the tables below. A target is imported only when its old path
is used. Code in this project always uses the new paths.
"""

import functools
import importlib
import importlib.util
import sys
from collections.abc import Callable, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from operator import attrgetter
from types import CodeType, MethodType, ModuleType

__all__ = ["MOVED_MODULES", "MOVED_NAMES", "RENAMED_MEMBERS", "AliasFinder"]


def _name_wires(**wires: str) -> dict[str, str]:
    """Return aliases of wire formats in the codec. A lowercase ``name`` stands for ``read_name`` and ``write_name``."""
    functions = {f"{verb}_{name}": f"{wires[name]}.{verb}" for name in wires if name.islower() for verb in ("read", "write")}
    constants = {name: wire for name, wire in wires.items() if name.isupper()}
    return {name: f"kvferry.proto.codec.{target}" for name, target in (functions | constants).items()}


# "old.module": "new.module". An entry for a package also covers each submodule that has no entry of its own.
MOVED_MODULES: dict[str, str] = {
    # kvferry
    "kvferry.aliases": "kvferry._released.aliases",
    "kvferry.charts": "kvferry.common.charts",
    "kvferry.digest": "kvferry.common.protocol.digest",
    "kvferry.formats": "kvferry.common.protocol.formats",
    "kvferry.generation": "kvferry.common.protocol.generation",
    "kvferry.lifeline": "kvferry.common.lifeline",
    "kvferry.links": "kvferry.common.protocol.links",
    "kvferry.logs": "kvferry.common.logs",
    "kvferry.memfd": "kvferry.common.memfd",
    "kvferry.metrics": "kvferry.common.metrics",
    "kvferry.open_files": "kvferry.common.open_files",
    "kvferry.option_file": "kvferry.common.option_file",
    "kvferry.options": "kvferry.common.options",
    "kvferry.printable": "kvferry.common.printable",
    "kvferry.priority": "kvferry.common.priority",
    "kvferry.redact": "kvferry.common.redact",
    "kvferry.refusals": "kvferry.common.refusals",
    "kvferry.tail_keys": "kvferry.common.protocol.tail_keys",
    "kvferry.terminal": "kvferry.common.terminal",
    "kvferry.text_files": "kvferry.common.text_files",
    "kvferry.tracing": "kvferry.common.tracing",
    "kvferry.values": "kvferry.common.values",
    "kvferry.waiting": "kvferry.common.waiting",
    # kvferry.cli
    "kvferry.cli.bench": "kvferry.bench",
    "kvferry.cli.bench.child": "kvferry.bench.transfer.child",
    "kvferry.cli.bench.command": "kvferry.bench.transfer.command",
    "kvferry.cli.bench.conductor": "kvferry.bench.transfer.runner",
    "kvferry.cli.bench.cost": "kvferry.bench.transfer.cost",
    "kvferry.cli.bench.devices": "kvferry.bench.transfer.devices",
    "kvferry.cli.bench.directories": "kvferry.bench.directory.command",
    "kvferry.cli.bench.disks": "kvferry.bench.disk.command",
    "kvferry.cli.bench.doorbell": "kvferry.bench.doorbell.latency",
    "kvferry.cli.bench.eviction": "kvferry.bench.eviction.command",
    "kvferry.cli.bench.ferry": "kvferry.bench.transfer.contenders.endpoint",
    "kvferry.cli.bench.implementation": "kvferry.bench.transfer.contenders.base",
    "kvferry.cli.bench.layer_rounds": "kvferry.bench.transfer.layers",
    "kvferry.cli.bench.layers": "kvferry.bench.transfer.layer_pair",
    "kvferry.cli.bench.limit": "kvferry.bench.transfer.contenders.baseline",
    "kvferry.cli.bench.memory": "kvferry.bench.transfer.memory",
    "kvferry.cli.bench.mooncake": "kvferry.bench.transfer.contenders.mooncake",
    "kvferry.cli.bench.mooncake_server": "kvferry.bench.vllm.mooncake_server",
    "kvferry.cli.bench.nixl": "kvferry.bench.transfer.contenders.nixl",
    "kvferry.cli.bench.pair": "kvferry.bench.transfer.processes",
    "kvferry.cli.bench.perftest": "kvferry.bench.transfer.perftest",
    "kvferry.cli.bench.plot": "kvferry.bench.transfer.plot",
    "kvferry.cli.bench.posting": "kvferry.bench.transfer.posting",
    "kvferry.cli.bench.quiet_nixl": "kvferry.bench.vllm.nixl_server",
    "kvferry.cli.bench.rails": "kvferry.bench.transfer.contenders.rails",
    "kvferry.cli.bench.registry": "kvferry.bench.transfer.contenders.registry",
    "kvferry.cli.bench.reuse": "kvferry.bench.reuse.command",
    "kvferry.cli.bench.rows": "kvferry.bench.transfer.results",
    "kvferry.cli.bench.serving": "kvferry.bench.vllm.results",
    "kvferry.cli.bench.serving_client": "kvferry.bench.vllm.client",
    "kvferry.cli.bench.show": "kvferry.bench.transfer.report",
    "kvferry.cli.bench.traces": "kvferry.bench.eviction.replay",
    "kvferry.cli.bench.vllms": "kvferry.bench.vllm.command",
    "kvferry.cli.bench.work": "kvferry.bench.transfer.workload",
    "kvferry.cli.cluster": "kvferry.launch.cluster",
    "kvferry.cli.http": "kvferry.launch.http",
    "kvferry.cli.restart": "kvferry.launch.restart",
    "kvferry.cli.status": "kvferry.launch.status",
    "kvferry.cli.vllm_cluster": "kvferry.launch.vllm_cluster",
    "kvferry.cli.undivided": "kvferry.cli.baseline",
    "kvferry.cli.blocks.elsewhere": "kvferry.router.admin.control.miss_causes",
    "kvferry.cli.blocks.keeping": "kvferry.cli.blocks.retention",
    "kvferry.cli.blocks.prompts": "kvferry.cli.blocks.session",
    "kvferry.cli.checks.talk": "kvferry.cli.checks.peer_protocol",
    # kvferry.kvstore
    "kvferry.kvstore.block_map": "kvferry.kvstore.pool.block_map",
    "kvferry.kvstore.cache": "kvferry.kvstore.pool.cache",
    "kvferry.kvstore.chains": "kvferry.kvstore.pool.chains",
    "kvferry.kvstore.daemon.links.measure": "kvferry.kvstore.daemon.links.measurement",
    "kvferry.kvstore.daemon.pools.catalog": "kvferry.kvstore.daemon.blocks.catalog",
    "kvferry.kvstore.daemon.pools.deadlocks": "kvferry.kvstore.daemon.blocks.ledger",
    "kvferry.kvstore.daemon.pools.generation": "kvferry.kvstore.daemon.blocks.store",
    "kvferry.kvstore.daemon.pools.node": "kvferry.kvstore.daemon.pools.base",
    "kvferry.kvstore.daemon.pools.quarantines": "kvferry.kvstore.daemon.blocks.ledger",
    "kvferry.kvstore.daemon.pools.transfer": "kvferry.kvstore.daemon.pools.base",
    "kvferry.kvstore.daemon.replication.hot_prefixes": "kvferry.kvstore.daemon.replication.peers",
    "kvferry.kvstore.deadlines": "kvferry.kvstore.pool.deadlines",
    "kvferry.kvstore.free_runs": "kvferry.kvstore.pool.free_runs",
    "kvferry.kvstore.idle": "kvferry.kvstore.pool.idle",
    "kvferry.kvstore.inventory": "kvferry.kvstore.directory.inventory",
    "kvferry.kvstore.journal": "kvferry.kvstore.pool.journal",
    "kvferry.kvstore.key_links": "kvferry.kvstore.pool.key_links",
    "kvferry.kvstore.misses": "kvferry.kvstore.pool.misses",
    "kvferry.kvstore.node_json": "kvferry.kvstore.directory.node_json",
    "kvferry.kvstore.placements": "kvferry.kvstore.directory.placements",
    "kvferry.kvstore.prompts": "kvferry.kvstore.pool.prompts",
    "kvferry.kvstore.quotas": "kvferry.kvstore.pool.quotas",
    "kvferry.kvstore.redis_link": "kvferry.kvstore.directory.redis_link",
    "kvferry.kvstore.redis_placements": "kvferry.kvstore.directory.redis_placements",
    "kvferry.kvstore.redis_url": "kvferry.kvstore.directory.redis_url",
    "kvferry.kvstore.daemon.announced": "kvferry.kvstore.daemon.transfers.push_queues",
    "kvferry.kvstore.daemon.announcer": "kvferry.kvstore.daemon.membership.announcer",
    "kvferry.kvstore.daemon.attachment.device_socket": "kvferry.kvstore.daemon.attachment.sockets",
    "kvferry.kvstore.daemon.attachment.evictions": "kvferry.kvstore.daemon.cache.evictions",
    "kvferry.kvstore.daemon.attachment.memory_socket": "kvferry.kvstore.daemon.attachment.sockets",
    "kvferry.kvstore.daemon.attachment.session": "kvferry.kvstore.daemon.pools.base",
    "kvferry.kvstore.daemon.attachment.socket_dir": "kvferry.kvstore.daemon.attachment.sockets",
    "kvferry.kvstore.daemon.attachment.spans": "kvferry.kvstore.daemon.transfers.push_queues",
    "kvferry.kvstore.daemon.bells": "kvferry.kvstore.daemon.transfers.doorbell",
    "kvferry.kvstore.daemon.blocks_service": "kvferry.kvstore.daemon.cache.admin",
    "kvferry.kvstore.daemon.copying": "kvferry.kvstore.daemon.replication.puller",
    "kvferry.kvstore.daemon.data_port": "kvferry.kvstore.daemon.handoff.data_port",
    "kvferry.kvstore.daemon.demand": "kvferry.kvstore.daemon.replication.peers",
    "kvferry.kvstore.daemon.directory_client": "kvferry.kvstore.daemon.membership.directory_client",
    "kvferry.kvstore.daemon.disk_blocks": "kvferry.kvstore.daemon.tiers.disk_blocks",
    "kvferry.kvstore.daemon.disk_tier": "kvferry.kvstore.daemon.tiers.disk",
    "kvferry.kvstore.daemon.drain": "kvferry.kvstore.daemon.replication.drain",
    "kvferry.kvstore.daemon.evictions": "kvferry.kvstore.daemon.cache.evictions",
    "kvferry.kvstore.daemon.fetcher": "kvferry.kvstore.daemon.replication.replicator",
    "kvferry.kvstore.daemon.filling": "kvferry.kvstore.daemon.blocks.slots",
    "kvferry.kvstore.daemon.lender": "kvferry.kvstore.daemon.replication.read_server",
    "kvferry.kvstore.daemon.lifecycle": "kvferry.kvstore.daemon.pools.lifecycle",
    "kvferry.kvstore.daemon.links.activity": "kvferry.kvstore.daemon.links.port_activity",
    "kvferry.kvstore.daemon.links.scratch": "kvferry.kvstore.daemon.links.measurement",
    "kvferry.kvstore.daemon.lookups": "kvferry.kvstore.daemon.blocks.lookups",
    "kvferry.kvstore.daemon.membership.reporter": "kvferry.kvstore.daemon.membership.announcer",
    "kvferry.kvstore.daemon.memory_socket": "kvferry.kvstore.daemon.attachment.sockets",
    "kvferry.kvstore.daemon.migration": "kvferry.kvstore.daemon.replication.migration",
    "kvferry.kvstore.daemon.monitoring.fabric_metrics": "kvferry.kvstore.daemon.monitoring.exporter",
    "kvferry.kvstore.daemon.neighbours": "kvferry.kvstore.daemon.replication.peer_reader",
    "kvferry.kvstore.daemon.node": "kvferry.kvstore.daemon.pools.base",
    "kvferry.kvstore.daemon.object_tier": "kvferry.kvstore.daemon.tiers.objects",
    "kvferry.kvstore.daemon.pace": "kvferry.kvstore.daemon.tiers.costs",
    "kvferry.kvstore.daemon.pool_life": "kvferry.kvstore.daemon.blocks.store",
    "kvferry.kvstore.daemon.pushes": "kvferry.kvstore.daemon.transfers.outgoing",
    "kvferry.kvstore.daemon.quarantines": "kvferry.kvstore.daemon.blocks.ledger",
    "kvferry.kvstore.daemon.reading": "kvferry.kvstore.daemon.replication.peer_reader",
    "kvferry.kvstore.daemon.reads": "kvferry.kvstore.daemon.tiers.costs",
    "kvferry.kvstore.daemon.relay": "kvferry.kvstore.daemon.replication.read_server",
    "kvferry.kvstore.daemon.replicas": "kvferry.kvstore.daemon.replication.replicator",
    "kvferry.kvstore.daemon.replication.copying": "kvferry.kvstore.daemon.replication.puller",
    "kvferry.kvstore.daemon.replication.fetcher": "kvferry.kvstore.daemon.replication.replicator",
    "kvferry.kvstore.daemon.replication.read_counters": "kvferry.kvstore.daemon.tiers.costs",
    "kvferry.kvstore.daemon.replication.relay": "kvferry.kvstore.daemon.replication.read_server",
    "kvferry.kvstore.daemon.replication.striped_read": "kvferry.kvstore.daemon.replication.peer_reader",
    "kvferry.kvstore.daemon.replication.stripes": "kvferry.kvstore.daemon.replication.peers",
    "kvferry.kvstore.daemon.reporter": "kvferry.kvstore.daemon.membership.announcer",
    "kvferry.kvstore.daemon.restoring": "kvferry.kvstore.daemon.tiers.restorer",
    "kvferry.kvstore.daemon.rpc.yielding": "kvferry.kvstore.daemon.rpc.services",
    "kvferry.kvstore.daemon.shares": "kvferry.kvstore.daemon.replication.peers",
    "kvferry.kvstore.daemon.slot_buffer": "kvferry.kvstore.daemon.blocks.slots",
    "kvferry.kvstore.daemon.socket_dir": "kvferry.kvstore.daemon.attachment.sockets",
    "kvferry.kvstore.daemon.spans": "kvferry.kvstore.daemon.transfers.push_queues",
    "kvferry.kvstore.daemon.standoffs": "kvferry.kvstore.daemon.blocks.ledger",
    "kvferry.kvstore.daemon.store": "kvferry.kvstore.daemon.blocks.store",
    "kvferry.kvstore.daemon.successors": "kvferry.kvstore.daemon.replication.peers",
    "kvferry.kvstore.daemon.tiers.fill": "kvferry.kvstore.daemon.blocks.slots",
    "kvferry.kvstore.daemon.tiers.shards": "kvferry._released.shards",
    "kvferry.kvstore.daemon.tiers.slot_buffer": "kvferry.kvstore.daemon.blocks.slots",
    "kvferry.kvstore.daemon.attachment.doorbell": "kvferry.kvstore.daemon.transfers.doorbell",
    "kvferry.kvstore.daemon.attachment.push_queues": "kvferry.kvstore.daemon.transfers.push_queues",
    "kvferry.kvstore.daemon.handoff.incoming": "kvferry.kvstore.daemon.transfers.incoming",
    "kvferry.kvstore.daemon.handoff.outgoing": "kvferry.kvstore.daemon.transfers.outgoing",
    "kvferry.kvstore.daemon.membership.drain": "kvferry.kvstore.daemon.replication.drain",
    "kvferry.kvstore.daemon.membership.lifecycle": "kvferry.kvstore.daemon.pools.lifecycle",
    "kvferry.kvstore.daemon.monitoring.fabric": "kvferry.kvstore.daemon.fabric",
    "kvferry.kvstore.daemon.pools.cache": "kvferry.kvstore.daemon.cache.pool",
    "kvferry.kvstore.daemon.pools.deletions": "kvferry.kvstore.daemon.blocks.deletions",
    "kvferry.kvstore.daemon.pools.device_grants": "kvferry.kvstore.daemon.blocks.device_grants",
    "kvferry.kvstore.daemon.pools.joint_writes": "kvferry.kvstore.daemon.cache.joint_writes",
    "kvferry.kvstore.daemon.pools.ledger": "kvferry.kvstore.daemon.blocks.ledger",
    "kvferry.kvstore.daemon.pools.lookups": "kvferry.kvstore.daemon.blocks.lookups",
    "kvferry.kvstore.daemon.pools.mappings": "kvferry.kvstore.daemon.blocks.mappings",
    "kvferry.kvstore.daemon.pools.members": "kvferry.kvstore.daemon.cache.members",
    "kvferry.kvstore.daemon.pools.store": "kvferry.kvstore.daemon.blocks.store",
    "kvferry.kvstore.daemon.rpc.blocks": "kvferry.kvstore.daemon.cache.admin",
    "kvferry.kvstore.daemon.rpc.evictions": "kvferry.kvstore.daemon.cache.evictions",
    "kvferry.kvstore.daemon.rpc.catalog": "kvferry.kvstore.daemon.blocks.catalog",
    "kvferry.kvstore.daemon.tiers.slots": "kvferry.kvstore.daemon.blocks.slots",
    # kvferry.router
    "kvferry.router.admission.permit": "kvferry.router.request.permit",
    "kvferry.router.allocator": "kvferry.router.process.allocator",
    "kvferry.router.api.spliced": "kvferry.router.payloads.spliced",
    "kvferry.router.api.sse": "kvferry.router.payloads.sse",
    "kvferry.router.audit.marks": "kvferry.router.backends.proxy.marks",
    "kvferry.router.backends.base": "kvferry.router.request.backend",
    "kvferry.router.backends.proxy.bodies": "kvferry.router.payloads.bodies",
    "kvferry.router.backends.proxy.raw": "kvferry.router.payloads.raw",
    "kvferry.router.collector": "kvferry.router.process.collector",
    "kvferry.router.fleet.cluster": "kvferry.router.cluster",
    "kvferry.router.huge_pages": "kvferry.router.process.huge_pages",
    "kvferry.router.scheduling.estimates": "kvferry.router.estimates",
    "kvferry.router.scheduling.estimates.network": "kvferry.router.scheduling.network",
    "kvferry.router.scheduling.probes": "kvferry.router.fleet.probes",
    "kvferry.router.shared.flights": "kvferry.router.scheduling.sharing",
    "kvferry.router.shared.peers": "kvferry.router.admission.peers",
    "kvferry.router.shared.suspensions": "kvferry.router.fleet.suspensions",
    "kvferry.router.backends.vllm.cache_feed": "kvferry._released.router.cache_feed",
    "kvferry.router.backends.vllm.known_prompts": "kvferry.router.backends.proxy.prefixes.known_prompts",
    "kvferry.router.backends.vllm.prefixes": "kvferry.router.backends.proxy.prefixes.finder",
    "kvferry.router.backends.vllm.tokenizing": "kvferry.router.backends.proxy.prefixes.tokenizing",
    "kvferry.router.blame": "kvferry.router.fleet.blame",
    "kvferry.router.dispatch": "kvferry.router.request.run",
    "kvferry.router.request.dispatch": "kvferry.router.request.run",
    "kvferry.router.engine_cache": "kvferry.router.fleet.engine_cache",
    "kvferry.router.evidence": "kvferry.router.request.evidence",
    "kvferry.router.failover": "kvferry.router.request.failover",
    "kvferry.router.feedback": "kvferry.router.request.feedback",
    "kvferry.router.instances": "kvferry.router.fleet.instances",
    "kvferry.router.lifecycle": "kvferry.router.request.lifecycle",
    "kvferry.router.pairs": "kvferry.router.fleet.pairs",
    "kvferry.router.scheduling.joint": "kvferry._released.router.joint",
    "kvferry.router.ranks": "kvferry.router.scheduling.ranks",
    "kvferry.router.records": "kvferry.router.fleet.records",
    "kvferry.router.registry": "kvferry.router.fleet.registry",
    "kvferry.router.request_failures": "kvferry.router.request.request_failures",
    "kvferry.router.step_tasks": "kvferry.router.request.step_tasks",
    "kvferry.router.steps": "kvferry.router.request.steps",
    "kvferry.router.timeline": "kvferry.router.request.timeline",
    "kvferry.router.tokens": "kvferry.router.request.tokens",
    "kvferry.router.attempt": "kvferry.router.request.lifecycle",
    "kvferry.router.chat_template": "kvferry.router.backends.reference.chat_template",
    "kvferry.router.exchange": "kvferry.router.api.exchange",
    "kvferry.router.fronting.bodies": "kvferry.router.backends.vllm.bodies",
    "kvferry.router.http_errors": "kvferry.router.api.errors",
    "kvferry.router.index": "kvferry.router.scheduling.index",
    "kvferry.router.jobs": "kvferry.router.backends.reference.jobs",
    "kvferry.router.policy": "kvferry.router.scheduling.policy",
    "kvferry.router.replies": "kvferry.router.backends.reference.replies",
    "kvferry.router.schema": "kvferry.router.backends.reference.schema",
    "kvferry.router.text": "kvferry.router.backends.reference.text",
    "kvferry.router.tokenizer": "kvferry.router.backends.reference.tokenizer",
    "kvferry.router.watch": "kvferry.router.admin.watch",
    # kvferry.transfer
    "kvferry.transfer.arrivals": "kvferry.transfer.grants.arrivals",
    "kvferry.transfer.authentication": "kvferry.transfer.protocol.authentication",
    "kvferry.transfer.checksummer": "kvferry.transfer.integrity.checksummer",
    "kvferry.transfer.checksums": "kvferry.transfer.integrity.checksums",
    "kvferry.transfer.connect": "kvferry.transfer.send.connect",
    "kvferry.transfer.coverage": "kvferry.transfer.integrity.coverage",
    "kvferry.transfer.credit": "kvferry.transfer.send.credit",
    "kvferry.transfer.doorbell": "kvferry.transfer.send.doorbell",
    "kvferry.transfer.fair_queue": "kvferry.transfer.send.fair_queue",
    "kvferry.transfer.frame_size": "kvferry.transfer.send.frame_size",
    "kvferry.transfer.grant_states": "kvferry.transfer.grants.states",
    "kvferry.transfer.inbound": "kvferry.transfer.receive.inbound",
    "kvferry.transfer.json_values": "kvferry.transfer.protocol.json_values",
    "kvferry.transfer.link": "kvferry.transfer.send.link",
    "kvferry.transfer.lookahead_keys": "kvferry.common.prefixes.lookahead_keys",
    "kvferry.transfer.mirror": "kvferry.common.prefixes.mirror",
    "kvferry.transfer.prefix_hashes": "kvferry.common.prefixes.prefix_hashes",
    "kvferry.transfer.prompt_keys": "kvferry.common.prefixes.prompt_keys",
    "kvferry.transfer.paths": "kvferry.transfer.transports.paths",
    "kvferry.transfer.peer_links": "kvferry.transfer.send.peer_links",
    "kvferry.transfer.rate_limit": "kvferry.transfer.send.rate_limit",
    "kvferry.transfer.scheduler": "kvferry.transfer.send.scheduler",
    "kvferry.transfer.session": "kvferry.transfer.send.session",
    "kvferry.transfer.sockets": "kvferry.transfer.protocol.sockets",
    "kvferry.transfer.windows": "kvferry.transfer.receive.windows",
    "kvferry.transfer.wire": "kvferry.transfer.protocol.wire",
    "kvferry.transfer.grant_steps": "kvferry.transfer.grants.states",
    "kvferry.transfer.shares": "kvferry.transfer.send.fair_queue",
    "kvferry.transfer.transports.mended_link": "kvferry.transfer.transports.reconnecting_link",
    "kvferry.transfer.turns": "kvferry.transfer.send.scheduler",
    "kvferry.transfer.native._core": "kvferry.native._core",
    "kvferry.transfer.native.status": "kvferry.native.status",
    "kvferry.transfer.native.twin": "kvferry.transfer.native.fallback",
    "kvferry.transfer.native.twin.served": "kvferry.transfer.native.fallback.target_link",
    "kvferry.transfer.native.twin.served_shm": "kvferry.transfer.native.fallback.target_shm",
    "kvferry.transfer.native.twin.served_tcp": "kvferry.transfer.native.fallback.target_tcp",
    # kvferry.workers
    "kvferry.workers.handoff.fallback": "kvferry._released.rpc_link",
    "kvferry.workers.attachment": "kvferry.workers.session.attachment",
    "kvferry.workers.block_source": "kvferry.workers.reference.engine",
    "kvferry.workers.client.aliasing": "kvferry.workers.client.memory.aliasing",
    "kvferry.workers.client.arrays": "kvferry.workers.client.memory.arrays",
    "kvferry.workers.client.base": "kvferry.workers.client.api",
    "kvferry.workers.client.direct_cache": "kvferry.workers.client.handoff.direct_cache",
    "kvferry.workers.client.dlpack": "kvferry.workers.client.memory.dlpack",
    "kvferry.workers.client.embedded": "kvferry.workers.session.embedded",
    "kvferry.workers.client.forks": "kvferry.workers.client.sidecar.forks",
    "kvferry.workers.client.group_loads": "kvferry.workers.client.handoff.group_loads",
    "kvferry.workers.client.groups": "kvferry.workers.client.handoff.groups",
    "kvferry.workers.client.handoff.cache": "kvferry.workers.client.handoff.paged_cache",
    "kvferry.workers.client.handoff.session": "kvferry.workers.client.handoff.paged_cache",
    "kvferry.workers.client.jobs": "kvferry.workers.client.sidecar.jobs",
    "kvferry.workers.client.paged_cache": "kvferry.workers.client.handoff.paged_cache",
    "kvferry.workers.client.parts": "kvferry.workers.client.store.parts",
    "kvferry.workers.client.session": "kvferry.workers.client.sidecar.session",
    "kvferry.workers.client.sharing": "kvferry.workers.client.store.sharing",
    "kvferry.workers.client.stream": "kvferry.workers.client.memory.stream",
    "kvferry.workers.client.tensors": "kvferry.workers.client.memory.tensors",
    "kvferry.workers.client.transfer": "kvferry.workers.client.handoff.transfer",
    "kvferry.workers.client.value_format": "kvferry.workers.client.store.value_format",
    "kvferry.workers.client.values": "kvferry.workers.client.store.values",
    "kvferry.workers.device.dmabuf": "kvferry.workers.device.accelerator",
    "kvferry.workers.device.pci": "kvferry.workers.device.adapters",
    "kvferry.workers.engine": "kvferry.workers.reference.engine",
    "kvferry.workers.kv_cache": "kvferry.workers.reference.kv_cache",
    "kvferry.workers.main": "kvferry.workers.reference.main",
    "kvferry.workers.paged_attention": "kvferry.workers.reference.paged_attention",
    "kvferry.workers.prompts": "kvferry.workers.reference.service",
    "kvferry.workers.reference.block_source": "kvferry.workers.reference.engine",
    "kvferry.workers.reference.recent_prompts": "kvferry.workers.reference.service",
    "kvferry.workers.sampler": "kvferry.workers.reference.sampler",
    "kvferry.workers.scheduler": "kvferry.workers.reference.scheduler",
    "kvferry.workers.sequence": "kvferry.workers.reference.sequence",
    "kvferry.workers.service": "kvferry.workers.reference.service",
    "kvferry.workers.sglang.buffers": "kvferry.workers.sglang.cache.buffers",
    "kvferry.workers.sglang.chat_ids": "kvferry.workers.sglang.request.chat_ids",
    "kvferry.workers.sglang.extra_pools": "kvferry.workers.sglang.store.extra_pools",
    "kvferry.workers.sglang.formats": "kvferry.workers.sglang.store.formats",
    "kvferry.workers.sglang.compat.needs": "kvferry.workers.sglang.features.needs",
    "kvferry.workers.sglang.groups": "kvferry.workers.sglang.cache.groups",
    "kvferry.workers.sglang.host_pool": "kvferry.workers.sglang.store.host_pool",
    "kvferry.workers.sglang.inputs": "kvferry.workers.sglang.request.inputs",
    "kvferry.workers.sglang.managed": "kvferry.workers.sglang.sidecar.managed",
    "kvferry.workers.sglang.pd": "kvferry.workers.sglang.handoff",
    "kvferry.workers.sglang.pd.idle": "kvferry.workers.sglang.handoff.rank",
    "kvferry.workers.sglang.pd.pools": "kvferry.workers.sglang.cache.pools",
    "kvferry.workers.sglang.pools": "kvferry.workers.sglang.cache.pools",
    "kvferry.workers.sglang.rows": "kvferry.workers.sglang.audit.rows",
    "kvferry.workers.sglang.settings": "kvferry.workers.sglang.compat.runtime",
    "kvferry.workers.sglang.sketcher": "kvferry.workers.sglang.audit.sketcher",
    "kvferry.workers.sglang.weight_fetcher": "kvferry.workers.sglang.identity.weight_fetcher",
    "kvferry.workers.sglang.weight_status": "kvferry.workers.sglang.identity.weight_status",
    "kvferry.workers.sglang.window_ends": "kvferry.workers.sglang.store.window_ends",
    "kvferry.workers.sidecar": "kvferry.workers.session",
    "kvferry.workers.sidecar.session": "kvferry.workers.session.attachment",
    "kvferry.workers.vllm.affinity": "kvferry.workers.vllm.compat.polling",
    "kvferry.workers.vllm.agent": "kvferry.workers.vllm.handoff.agent",
    "kvferry.workers.vllm.beginning": "kvferry._released.vllm.split_worker",
    "kvferry.workers.vllm.cache.specs": "kvferry.workers.vllm.cache.rank",
    "kvferry.workers.vllm.cache_log": "kvferry._released.vllm.cache_log",
    "kvferry.workers.vllm.carrier": "kvferry.workers.vllm.handoff.agent",
    "kvferry.workers.vllm.chunks": "kvferry.workers.vllm.handoff.chunks",
    "kvferry.workers.vllm.connection": "kvferry.workers.vllm.sidecar.runtime",
    "kvferry.workers.vllm.cores": "kvferry.workers.vllm.compat.polling",
    "kvferry.workers.vllm.device_cache": "kvferry.workers.vllm.handoff.device_cache",
    "kvferry.workers.vllm.device_path": "kvferry.workers.vllm.handoff.device_path",
    "kvferry.workers.vllm.endpoint": "kvferry._released.vllm.endpoint",
    "kvferry.workers.vllm.events": "kvferry.workers.vllm.store.events",
    "kvferry.workers.vllm.groups": "kvferry.workers.vllm.cache.groups",
    "kvferry.workers.vllm.handoff.leases": "kvferry.workers.vllm.handoff.params",
    "kvferry.workers.vllm.handoff.runtime": "kvferry.workers.vllm.sidecar.runtime",
    "kvferry.workers.vllm.identity.adapters": "kvferry.workers.vllm.identity.inputs",
    "kvferry.workers.vllm.identity.checksums": "kvferry.workers.vllm.identity.watcher",
    "kvferry.workers.vllm.identity.digest": "kvferry.common.protocol.digest",
    "kvferry.workers.vllm.identity.hooks": "kvferry.workers.vllm.compat.runtime",
    "kvferry.workers.vllm.identity.objects": "kvferry.workers.vllm.identity.checkpoints",
    "kvferry.workers.vllm.identity.ranks": "kvferry.workers.vllm.identity.weights",
    "kvferry.workers.vllm.idle": "kvferry.workers.vllm.handoff.idle",
    "kvferry.workers.vllm.legacy": "kvferry._released.vllm",
    "kvferry.workers.vllm.loads": "kvferry.workers.vllm.handoff.loads",
    "kvferry.workers.vllm.managed": "kvferry.workers.vllm.sidecar.managed",
    "kvferry.workers.vllm.multi_connector": "kvferry.workers.vllm.compat.runtime",
    "kvferry.workers.vllm.offers": "kvferry.workers.vllm.handoff.offers",
    "kvferry.workers.vllm.orders": "kvferry.workers.vllm.metadata",
    "kvferry.workers.vllm.overlap": "kvferry.workers.vllm.handoff.overlap",
    "kvferry.workers.vllm.params": "kvferry.workers.vllm.handoff.params",
    "kvferry.workers.vllm.parts": "kvferry._released.vllm.shards",
    "kvferry.workers.vllm.prompt_meter": "kvferry.workers.vllm.metrics.prompt_meter",
    "kvferry.workers.vllm.requests": "kvferry.workers.vllm.compat.requests",
    "kvferry.workers.vllm.runtime": "kvferry.workers.vllm.sidecar.runtime",
    "kvferry.workers.vllm.shards": "kvferry._released.vllm.shards",
    "kvferry.workers.vllm.sharing": "kvferry._released.vllm.split_scheduler",
    "kvferry.workers.vllm.sidecar_endpoint": "kvferry.workers.vllm.sidecar.endpoint",
    "kvferry.workers.vllm.split_scheduler": "kvferry._released.vllm.split_scheduler",
    "kvferry.workers.vllm.split_worker": "kvferry._released.vllm.split_worker",
    "kvferry.workers.vllm.staging.cache": "kvferry.workers.vllm.handoff.device_cache",
    "kvferry.workers.vllm.staging.planner": "kvferry.workers.vllm.handoff.chunks",
    "kvferry.workers.vllm.stats": "kvferry.workers.vllm.metrics.stats",
    "kvferry.workers.vllm.store.sharing": "kvferry.workers.session.sharing",
    "kvferry.workers.vllm.tie": "kvferry.workers.vllm.sidecar.runtime",
    "kvferry.workers.vllm.views": "kvferry.workers.vllm.cache.format",
    "kvferry.workers.vllm.weight_fetcher": "kvferry.workers.vllm.identity.weight_fetcher",
}

# "old.module": {"Name": "new.module:NewName"}. The old module may still exist, have moved, or be gone.
MOVED_NAMES: dict[str, dict[str, str]] = {
    # kvferry.proto
    "kvferry.proto.codec.blocks": _name_wires(
        lookups="api:GET_LOOKUPS.response",
        list_prompts="api:LIST_PROMPTS.request",
        prompts="api:LIST_PROMPTS.response",
        maps="api:MAP_BLOCKS.response",
        pin_prompt="api:PIN_PROMPT.request",
        use="messages:USE",
    )
    | {"get_fields": "kvferry.proto.codec.derive:get_fields", "read_fields": "kvferry._released.codec:read_fields"},
    "kvferry.proto.codec.client": _name_wires(
        OPEN_POOL="api:OPEN_POOL.request",
        OPENED_POOL="api:OPEN_POOL.response",
        LEASE="api:LEASE.request",
        LEASED="api:LEASE.response",
        RESERVE="api:RESERVE.request",
        RESERVED="api:RESERVE.response",
        COMMIT="api:COMMIT.request",
        PULL="api:PULL.request",
        PULLED="api:PULL.response",
    ),
    "kvferry.proto.codec.daemon": _name_wires(
        open_grant="api:OPEN_GRANT.request",
        open_rank="api:OPEN_RANK.request",
        revoke_grant="api:REVOKE_GRANT.request",
        status="api:GET_STATUS.response",
        drain="api:DRAIN.request",
        drain_progress="api:DRAIN.response",
        take_over="api:TAKE_OVER.request",
        read_blocks="api:READ_BLOCKS.request",
        blocks_read="api:READ_BLOCKS.response",
        copy_prompt="api:COPY_PROMPT.request",
        copy_progress="api:COPY_PROMPT.response",
        fetch_blocks="api:FETCH_BLOCKS.request",
        attached="api:ATTACH.response",
        acquire="api:ACQUIRE.request",
        acquired="api:ACQUIRE.response",
        extend="api:EXTEND.request",
        extended="api:EXTEND.response",
        seal="api:SEAL.request",
        await_grant="api:AWAIT_GRANT.request",
        awaited="api:AWAIT_GRANT.response",
        await_layers="api:AWAIT_LAYERS.request",
        push="api:PUSH.request",
        receive="api:RECEIVE.request",
    ),
    "kvferry.proto.codec.directory": _name_wires(
        announce="api:ANNOUNCE.request",
        nodes="api:LIST_NODES.response",
        report="api:REPORT_INVENTORY.request",
        digest="api:REPORT_INVENTORY.response",
        locate="api:LOCATE.request",
        replicas="api:LOCATE.response",
    ),
    "kvferry.proto.codec.shared": _name_wires(
        address="shared:ADDRESS",
        endpoint="shared:ENDPOINT",
        fingerprint="shared:FINGERPRINT",
        grant="shared:GRANT",
        layout="shared:LAYOUT",
        node_info="shared:NODE_INFO",
        report="shared:REPORT",
        ticket="shared:TICKET",
        worker_info="shared:WORKER_INFO",
    )
    | {"inverse": "kvferry._released.codec:inverse", "read_blocks": "kvferry._released.codec:read_blocks"},
    "kvferry.proto.codec.store": _name_wires(
        ATTACH="api:ATTACH.request",
        PROBE="api:PROBE_BLOCKS.request",
        PROBED="api:PROBE_BLOCKS.response",
        DELETE="api:DELETE_BLOCKS.request",
        DELETED="api:DELETE_BLOCKS.response",
        PREFETCH="api:PREFETCH.request",
        MAX_STORE_RANKS="messages:MAX_STORE_RANKS",
    )
    | {"read_retention": "kvferry.proto.codec.messages:read_retention"},
    "kvferry.proto.codec.worker": _name_wires(
        hand_over="api:HAND_OVER.request",
        prefill="api:PREFILL.request",
        prefill_output="api:PREFILL.response",
        decode="api:DECODE.request",
        decode_output="api:DECODE.response",
        load="api:GET_LOAD.response",
        prompt_keys="api:GET_PROMPT_KEYS.request",
        sampling="messages:SAMPLING",
        token="messages:TOKEN",  # noqa: S106
    ),
    # kvferry.cli
    "kvferry.cli.bench.child": {
        "Plan": "kvferry.bench.transfer.child:ChildSpec",
        "reported": "kvferry.bench.transfer.child:report_failures",
    },
    "kvferry.cli.bench.conductor": {
        "Conductor": "kvferry.bench.transfer.runner:Runner",
        "contenders": "kvferry.bench.transfer.runner:list_contenders",
        "measurements": "kvferry.bench.transfer.runner:list_measurements",
    },
    "kvferry.cli.bench.cost": {"page_costs": "kvferry.bench.transfer.cost:measure_page_costs"},
    "kvferry.cli.bench.devices": {
        "End": "kvferry.bench.transfer.devices:RdmaPort",
        "choose_ends": "kvferry.bench.transfer.devices:choose_ports",
        "ends_for": "kvferry.bench.transfer.devices:find_ports",
    },
    "kvferry.cli.bench.ferry": {
        "FerryInitiator": "kvferry.bench.transfer.contenders.endpoint:KvferryInitiator",
        "FerryTarget": "kvferry.bench.transfer.contenders.endpoint:KvferryTarget",
    },
    "kvferry.cli.bench.layer_rounds": {
        "layer_rows": "kvferry.bench.transfer.layers:measure_layers",
        "layer_steps": "kvferry.bench.transfer.layers:count_layer_steps",
    },
    "kvferry.cli.bench.layers": {
        "HandoffTaken": "kvferry.bench.transfer.layer_pair:HandoffTiming",
        "layer_layout": "kvferry.bench.transfer.layer_pair:build_layout",
    },
    "kvferry.cli.bench.limit": {
        "BareInitiator": "kvferry.bench.transfer.contenders.baseline:SocketInitiator",
        "BareTarget": "kvferry.bench.transfer.contenders.baseline:SocketTarget",
    },
    "kvferry.cli.bench.options": {
        "BenchConfig": "kvferry.bench.transfer.config:BenchConfig",
        "BenchPattern": "kvferry.bench.transfer.config:BenchPattern",
        "BenchPeer": "kvferry.bench.transfer.config:BenchPeer",
        "BenchDirectoryConfig": "kvferry.bench.directory.config:BenchDirectoryConfig",
        "BenchDiskConfig": "kvferry.bench.disk.config:BenchDiskConfig",
        "BenchEvictionConfig": "kvferry.bench.eviction.config:BenchEvictionConfig",
        "BenchReuseConfig": "kvferry.bench.reuse.config:BenchReuseConfig",
        "BenchVllmConfig": "kvferry.bench.vllm.config:BenchVllmConfig",
        "VllmSetup": "kvferry.bench.vllm.config:VllmSetup",
    },
    "kvferry.cli.bench.perftest": {"lacking": "kvferry.bench.transfer.perftest:check_perftest"},
    "kvferry.cli.bench.posting": {"posting_costs": "kvferry.bench.transfer.posting:measure_posting_costs"},
    "kvferry.cli.bench.registry": {"missing": "kvferry.bench.transfer.dependencies:check_dependencies"},
    "kvferry.cli.bench.rows": {
        "enough_streams": "kvferry.bench.transfer.results:recommend_streams",
        "row_of": "kvferry.bench.transfer.results:summarize_samples",
    },
    "kvferry.cli.bench.serving_client": {"load": "kvferry.bench.vllm.client:run_load"},
    "kvferry.cli.bench.show": {"show_enough": "kvferry.bench.transfer.report:show_recommended_streams"},
    "kvferry.cli.bench.traces": {
        "Asked": "kvferry.sim.traces:TraceRequest",
        "BLOCK_TOKENS": "kvferry.sim.traces:BLOCK_TOKENS",
        "read_trace": "kvferry.sim.traces:read_trace",
    },
    "kvferry.cli.bench.work": {
        "Everything": "kvferry.bench.transfer.workload:Warmup",
        "Taken": "kvferry.bench.transfer.workload:Timing",
        "Work": "kvferry.bench.transfer.workload:Workload",
    },
    "kvferry.cli.checks.row": {"State": "kvferry.cli.checks.row:CheckState"},
    "kvferry.cli.up": {"until_ready": "kvferry.launch.runner:until_ready"},
    # kvferry.kvstore
    "kvferry.kvstore.daemon.announced": {
        "Announced": "kvferry.kvstore.daemon.transfers.push_queues:PushQueues",
        "MOST_EARLY": "kvferry.kvstore.daemon.transfers.push_queues:MAX_EARLY",
        "MOST_WAITING": "kvferry.kvstore.daemon.transfers.push_queues:MAX_WAITING",
    },
    "kvferry.kvstore.daemon.bells": {"Bells": "kvferry.kvstore.daemon.transfers.doorbell:DoorbellReader"},
    "kvferry.kvstore.daemon.copying": {
        "pool_of": "kvferry.kvstore.daemon.replication.holders:fetch_pool_counts",
    },
    "kvferry.kvstore.daemon.demand": {
        "Demand": "kvferry.kvstore.daemon.replication.peers:HotPrefixTracker",
        "Hot": "kvferry.kvstore.daemon.replication.peers:HotPrefix",
        "roomiest": "kvferry.kvstore.daemon.replication.peers:choose_replica_target",
    },
    "kvferry.kvstore.daemon.evictions": {"Evictions": "kvferry.kvstore.daemon.cache.evictions:EvictionFeed"},
    "kvferry.kvstore.daemon.filling": {
        "Came": "kvferry.kvstore.daemon.blocks.slots:ProgressCallback",
        "nobody": "kvferry.kvstore.daemon.blocks.slots:ignore_progress",
    },
    "kvferry.kvstore.daemon.lender": {"Lender": "kvferry.kvstore.daemon.replication.read_server:ReadServer"},
    "kvferry.kvstore.daemon.replication.copying": {
        "fetch_pool_counts": "kvferry.kvstore.daemon.replication.holders:fetch_pool_counts"
    },
    "kvferry.kvstore.daemon.links.prober": {
        "ByteCounts": "kvferry.kvstore.daemon.links.port_activity:ByteCounts",
        "read_byte_counts": "kvferry.kvstore.daemon.links.port_activity:read_byte_counts",
    },
    "kvferry.kvstore.daemon.neighbours": {"Neighbours": "kvferry.kvstore.daemon.replication.peer_reader:PeerReader"},
    "kvferry.kvstore.daemon.node": {
        "Attendance": "kvferry.kvstore.daemon.pools.base:WorkerSession",
        "Node": "kvferry.kvstore.daemon.cache.pool:CachePool",
        "NewLife": "kvferry.kvstore.daemon.pools.base:GenerationFactory",
    },
    "kvferry.kvstore.daemon.pace": {
        "Pace": "kvferry.kvstore.daemon.tiers.costs:CostModel",
        "ASKING_SECONDS": "kvferry.kvstore.daemon.tiers.costs:READ_OVERHEAD_SECONDS",
    },
    "kvferry.kvstore.daemon.pool": {"Handlers": "kvferry.proto.codec.rpc:Handlers"},
    "kvferry.kvstore.daemon.pools.node": {"Node": "kvferry.kvstore.daemon.cache.pool:CachePool"},
    "kvferry.kvstore.daemon.pools.transfer": {"TransferPool": "kvferry.kvstore.daemon.pools.base:BasePool"},
    "kvferry.kvstore.daemon.pool_life": {"PoolLife": "kvferry.kvstore.daemon.blocks.store:PoolGeneration"},
    "kvferry.kvstore.daemon.pushes": {"Pushes": "kvferry.kvstore.daemon.transfers.outgoing:OutgoingTransfers"},
    "kvferry.kvstore.daemon.reading": {"Reading": "kvferry.kvstore.daemon.replication.peer_reader:StripedRead"},
    "kvferry.kvstore.daemon.reads": {"Reads": "kvferry.kvstore.daemon.tiers.costs:ReadCounters"},
    "kvferry.kvstore.daemon.replicas": {"Replicas": "kvferry.kvstore.daemon.replication.replicator:Replicator"},
    "kvferry.kvstore.daemon.restoring": {
        "Restoring": "kvferry.kvstore.daemon.tiers.restorer:Restorer",
        "MOST_SECONDS": "kvferry.kvstore.daemon.tiers.restorer:RESTORE_SECONDS",
    },
    "kvferry.kvstore.daemon.shares": {
        "Share": "kvferry.kvstore.daemon.replication.peers:Stripe",
        "shares": "kvferry.kvstore.daemon.replication.peers:plan_stripes",
    },
    "kvferry.kvstore.daemon.spans": {"owed_part": "kvferry.kvstore.daemon.transfers.push_queues:clip_span"},
    "kvferry.kvstore.daemon.standoffs": {
        "Standoffs": "kvferry.kvstore.daemon.blocks.ledger:DeadlockDetector",
        "PATIENCE_SECONDS": "kvferry.kvstore.daemon.blocks.ledger:DEADLOCK_SECONDS",
    },
    "kvferry.kvstore.daemon.successors": {
        "lenders": "kvferry.kvstore.daemon.replication.peers:rank_sources",
        "takers": "kvferry.kvstore.daemon.replication.peers:find_replica_targets",
    },
    "kvferry.kvstore.daemon.pools.lifecycle": {"Event": "kvferry.kvstore.daemon.pools.lifecycle:NodeEvent"},
    "kvferry.kvstore.disk.records": {"NOBODY": "kvferry.kvstore.disk.records:NO_TENANT"},
    "kvferry.kvstore.hold_steps": {"Event": "kvferry.kvstore.hold_steps:HoldEvent"},
    "kvferry.kvstore.holds": {"holds_true": "kvferry.kvstore.holds:check_invariant"},
    "kvferry.kvstore.objects.bucket": {"Ask": "kvferry.kvstore.objects.bucket:BucketOperation"},
    "kvferry.kvstore.objects.runs": {
        "sound": "kvferry.kvstore.objects.runs:is_intact",
        "checksummed": "kvferry.kvstore.objects.runs:build_trailer",
        "RunBacklog": "kvferry._released.run_backlog:RunBacklog",
    },
    "kvferry.kvstore.pool.chains": {
        "up_to": "kvferry.kvstore.pool.chains:find_with_ancestors",
        "from_on": "kvferry.kvstore.pool.chains:find_with_descendants",
        "loose": "kvferry.kvstore.pool.chains:walk_evictable",
    },
    "kvferry.kvstore.pool.idle": {
        "about": "kvferry.kvstore.pool.idle:estimate_idle",
        "give_way": "kvferry.kvstore.pool.idle:evict_idle",
    },
    # kvferry.router
    "kvferry.router.admin": {"readiness": "kvferry.router.admin.views:readiness"},
    "kvferry.router.backends.proxy.client": {"open_session": "kvferry.router.backends.proxy.http.session:Session"},
    "kvferry.router.backends.proxy.request": {"ProxyAttempt": "kvferry.router.backends.proxy.attempt:ProxyAttempt"},
    "kvferry.router.backends.proxy.keep_alive": {
        "add_keep_alives": "kvferry._released.router.keep_alive:add_keep_alives",
    },
    "kvferry.router.backends.vllm.bodies": {
        "drop_cache_ids": "kvferry._released.router.cache_ids:drop_cache_ids",
        "drop_billing_header": "kvferry.router.backends.proxy.prefixes.prompt_fields:drop_billing_header",
    },
    "kvferry.router.backends.vllm.cache_feed": {
        "RecentBlocks": "kvferry.router.backends.proxy.prefixes.recent_blocks:RecentBlocks"
    },
    "kvferry.router.dispatch": {"Job": "kvferry.router.backends.reference.jobs:Job"},
    "kvferry.router.fronting.relay": {"passed_on": "kvferry.router.backends.proxy.client:filter_headers"},
    "kvferry.router.jobs": {"NAMESPACE_HEADER": "kvferry.router.api.tenants:NAMESPACE_HEADER"},
    "kvferry.router.members": {
        "Incompatible": "kvferry.router.fleet.registry:Incompatible",
        "PairState": "kvferry.router.fleet.registry:PairState",
        "PairStatus": "kvferry.router.fleet.registry:PairStatus",
    },
    "kvferry.router.replies": {"usage": "kvferry.router.backends.reference.endpoints:usage"},
    "kvferry.router.steps": {"Event": "kvferry.router.request.steps:RequestEvent"},
    "kvferry.router.request.steps": {"Event": "kvferry.router.request.steps:RequestEvent"},
    # kvferry.transfer
    "kvferry.transfer.checksummer": {"Told": "kvferry.transfer.integrity.checksummer:ChecksumCallback"},
    "kvferry.transfer.exchange.fills": {"Event": "kvferry.transfer.exchange.fills:FillEvent"},
    "kvferry.transfer.exchange.sends": {"Event": "kvferry.transfer.exchange.sends:SendEvent"},
    "kvferry.transfer.grants": {"Event": "kvferry.transfer.grants.states:GrantEvent"},
    "kvferry.transfer.grants.states": {"Event": "kvferry.transfer.grants.states:GrantEvent"},
    "kvferry.transfer.grants.table": {"Event": "kvferry.transfer.grants.states:GrantEvent"},
    "kvferry.transfer.native": {
        "Event": "kvferry.native.status:EndpointEvent",
        "Relay": "kvferry.router.native:Relay",
        "prompts": "kvferry.router.native:prompts",
    },
    "kvferry.transfer.inbound": {"Greeting": "kvferry.transfer.receive.inbound:InboundHandshake"},
    "kvferry.transfer.shares": {"Shares": "kvferry.transfer.send.fair_queue:FairQueue"},
    "kvferry.transfer.transports.mended_link": {"MendedLink": "kvferry.transfer.transports.reconnecting_link:ReconnectingLink"},
    "kvferry.transfer.turns": {"Turns": "kvferry.transfer.send.scheduler:TrafficScheduler"},
    "kvferry.transfer.native.twin.frames": {
        "MOST_NOTE_BYTES": "kvferry.transfer.native.fallback.frames:MAX_NOTE_BYTES",
        "MOST_SLICES": "kvferry.transfer.native.fallback.frames:MAX_SLICES",
        "MOST_SLICE_BYTES": "kvferry.transfer.native.fallback.frames:MAX_SLICE_BYTES",
    },
    # kvferry.workers
    "kvferry.workers.reference.sequence": {"Event": "kvferry.workers.reference.sequence:SequenceEvent"},
    "kvferry.workers.sglang.identity": {
        "Identity": "kvferry.workers.sglang.identity.weights:Identity",
        "describe_draft": "kvferry.workers.sglang.identity.weights:describe_draft",
        "get_identity": "kvferry.workers.sglang.identity.weights:get_identity",
    },
    "kvferry.workers.client.store": {
        "MAX_KEYS": "kvferry.workers.client.store.blocks:MAX_KEYS",
        "Blocks": "kvferry.workers.client.store.blocks:Blocks",
        "Named": "kvferry.workers.client.store.blocks:Named",
        "StoreSession": "kvferry.workers.client.store.blocks:StoreSession",
        "confirm_read": "kvferry.workers.client.store.blocks:confirm_read",
        "count_max_keys": "kvferry.workers.client.store.blocks:count_max_keys",
        "run_copy": "kvferry.workers.client.store.blocks:run_copy",
    },
    "kvferry.workers.vllm.beginning": {"Beginning": "kvferry._released.vllm.split_worker:IncomingPrefix"},
    "kvferry.workers.vllm.carrier": {
        "Carrier": "kvferry.workers.vllm.handoff.agent:TransferAgent",
        "Ended": "kvferry.workers.vllm.handoff.agent:FinishedTransfers",
    },
    "kvferry.workers.vllm.cores": {"Cores": "kvferry.workers.vllm.compat.polling:IdleAffinity"},
    "kvferry.workers.vllm.events": {
        "Known": "kvferry.workers.vllm.store.events:RankBlockTracker",
        "Told": "kvferry.workers.vllm.store.events:EventAggregator",
    },
    "kvferry.workers.vllm.groups": {
        "Lacking": "kvferry.workers.vllm.cache.groups:TransferOrder",
        "lacking": "kvferry.workers.vllm.cache.groups:order_blocks",
    },
    "kvferry.workers.vllm.handoff.receiver": {
        "CONCURRENT_SECONDS": "kvferry.workers.vllm.sidecar.runtime:CONCURRENT_SECONDS",
        "FinishedTransfers": "kvferry.workers.vllm.handoff.loads:FinishedTransfers",
    },
    "kvferry.workers.vllm.handoff.routes": {"Route": "kvferry.workers.handoff.routes:Route"},
    "kvferry.workers.sglang.pd.protocol": {"Routes": "kvferry.workers.handoff.routes:Routes"},
    "kvferry.workers.vllm.orders": {
        "Orders": "kvferry.workers.vllm.metadata:StepPlan",
        "NO_ORDERS": "kvferry.workers.vllm.metadata:EMPTY_PLAN",
    },
    "kvferry.workers.vllm.params": {
        "name_for_others": "kvferry.workers.vllm.handoff.params:get_transfer_id",
        "told_by": "kvferry.workers.vllm.handoff.params:build_response_params",
    },
    "kvferry.workers.vllm.parts": {
        "Parts": "kvferry._released.vllm.shards:HeadShards",
        "parts_of": "kvferry._released.vllm.shards:assign_shards",
    },
    "kvferry.workers.vllm.packing.pieces": {
        "Cells": "kvferry.workers.handoff.packing:Cells",
        "Placement": "kvferry.workers.handoff.packing:Placement",
        "SizedPiece": "kvferry.workers.handoff.packing:SizedPiece",
    },
    "kvferry.workers.vllm.requests": {"truncate_prompt": "kvferry.workers.vllm.compat.requests:truncate_prompt"},
    "kvferry.workers.vllm.sharing": {
        "Asked": "kvferry._released.vllm.split_scheduler:SplitQuery",
        "Shares": "kvferry._released.vllm.split_scheduler:SplitPoints",
        "beginning_of": "kvferry._released.vllm.split_scheduler:choose_split_point",
    },
    "kvferry.workers.vllm.tie": {"Tie": "kvferry.workers.vllm.sidecar.runtime:SidecarConnection"},
    "kvferry.workers.device.base": {
        "Event": "kvferry.workers.device.base:DeviceEvent",
        "open_device": "kvferry.workers.device.adapters:open_device",
    },
    "kvferry.workers.handoff.memory": {"Cargo": "kvferry.workers.handoff.memory:Payload"},
    "kvferry.workers.models": {
        "LoadedModel": "kvferry.workers.reference.loader:LoadedModel",
        "load_model": "kvferry.workers.reference.loader:load_model",
    },
    "kvferry.workers.vllm.worker_side": {"model_directory": "kvferry.workers.vllm.identity.checkpoints:model_directory"},
}

_Members = dict[str, dict[str, str]]

# The members of each part of ``Backlog``, which were its own.
_BACKLOG_PARTS = {
    "prefills": """
        activity add_prefill busy_until cancel_detached detach_prefill get_foreign_seconds get_mirrored_seconds get_queue_scale
        get_recent_prefill_seconds get_utilization learn learn_prefills lengthen_prefill mirrored_prefill_seconds num_prefills
        remove_prefill set_foreign_prefills spoil_sample total_prefill_seconds
    """,
    "decodes": """
        adapters add_awaiting awaiting_tokens decode_tokens distant_tokens freed_at mirrored_decode_at mirrored_tokens
        num_awaiting_prefill num_decodes num_distant num_foreign num_mirrored_decodes predict_batch responses streams
    """,
    "kv": """
        capacity_tokens kv_share max_cached_tokens sending_tokens unseen_tokens used_tokens
    """,
    "speed": """
        get_slowdown get_step_slowdown learn_steps prefills_timed_at reported_steps steps_timed_at times_prefills times_steps
    """,
    "handoffs": """
        num_recent_handoffs num_recent_responses receiving_until total_received_seconds total_separable_seconds
    """,
}
# The parameters of its released constructor.
_BACKLOG_FIELDS = """
    busy_until num_prefills num_decodes decode_tokens num_foreign capacity_tokens total_prefill_seconds _queued_seconds
    _foreign_until _recent_seconds _recent_at _recent_window _log_slowdown _slowdown_at _sample_since _sample_size _sample
    streams used_tokens num_mirrored_decodes mirrored_tokens mirrored_prefill_seconds activity _num_queued_at_sample
    num_awaiting_prefill awaiting_tokens unseen_tokens total_separable_seconds total_received_seconds mirrored_decode_at
    num_distant distant_tokens responses sending_tokens kv_share adapters reported_steps steps_timed_at prefills_timed_at
    num_recent_handoffs num_recent_responses _prefill_slowdown _step_slowdown receiving_until max_cached_tokens freed_at
"""

_POOL_MEMBERS = {
    "generation": "state.generation",
    "generation_or_none": "state.generation_or_none",
    "is_engine_managed": "state.is_engine_managed",
    "last_generation": "state.last_generation",
    "last_worker": "state.last_worker",
    "receive": "holds.receive",
    "require_allocator": "state.require_allocator",
    "serves": "state.serves",
    "session": "state.session",
    "session_or_none": "state.session_or_none",
    "store_or_none": "state.store_or_none",
    "sweep": "holds.sweep",
    "worker": "state.worker",
    "worker_or_none": "state.worker_or_none",
}

# "new.module": {"NewClass": {"old_member": "new_member", "method(old_parameter)": "new_parameter"}}. A new member may be a
# dotted path, or "module:function". The old spellings exist under every import path, because callers also get instances from
# other modules.
RENAMED_MEMBERS: dict[str, _Members] = {
    "kvferry.kvstore.daemon.pools.base": {"BasePool": _POOL_MEMBERS},
    "kvferry.kvstore.daemon.cache.pool": {
        "CachePool": {
            **_POOL_MEMBERS,
            "delete": "deleter.delete",
            "discard": "gate.discard_all",
            "is_being_deleted": "deleter.is_being_deleted",
            "is_dead": "gate.is_dead",
            "lease": "holds.lease",
            "note_salt": "links.note_salt",
            "note_write_salt": "links.note_write_salt",
            "omit_being_deleted": "deleter.omit_being_deleted",
            "open_grant": "holds.open_grant",
            "probe": "gate.probe",
            "replicas": "reads.num_replicas",
            "retain": "holds.retain",
            "retire_head": "deleter.retire_head",
        }
    },
    "kvferry.router.estimates.engines": {
        "Backlog": {
            **{name: f"{part}.{name}" for part, names in _BACKLOG_PARTS.items() for name in names.split()},
            "has_prefill_since": "kvferry._released.router.placement:has_prefill_since",
        }
    },
    "kvferry.router.scheduling.network": {
        "Network": {"is_being_measured": "kvferry._released.router.placement:is_being_measured"}
    },
    "kvferry.kvstore.daemon.replication.peer_reader": {"PeerReader": {"note_timeout": "note_failure"}},
    "kvferry.kvstore.daemon.transfers.incoming": {
        "IncomingTransfers": {
            "await_quiescence": "kvferry._released.engine_handlers:await_quiescence",
            "follow_layers": "kvferry._released.engine_handlers:follow_layers",
        }
    },
    "kvferry.kvstore.daemon.transfers.outgoing": {"OutgoingTransfers": {"relay": "copy"}},
    "kvferry.kvstore.daemon.blocks.catalog": {"Catalog": {"find_heads": "kvferry._released.value_listing:find_heads"}},
    "kvferry.kvstore.daemon.blocks.ledger": {
        "GrantLedger": {"create": "kvferry._released.sidecar_methods:create"},
        "Quarantines": {"tell": "log_new"},
    },
    "kvferry.kvstore.daemon.blocks.slots": {"SlotBuffers": {"wait_until_free": "kvferry._released.disk_methods:wait_until_free"}},
    "kvferry.kvstore.daemon.blocks.store": {
        "Store": {
            name: f"kvferry._released.sidecar_methods:{name}"
            for name in ("counting", "is_quarantined", "layers_in", "renew", "stored_prompts")
        }
    },
    "kvferry.kvstore.daemon.fabric": {"FabricMonitor": {"diagnose": "kvferry._released.sidecar_methods:diagnose"}},
    "kvferry.kvstore.daemon.links.port_activity": {
        "ByteCounts": {"compute_cross_rate": "kvferry._released.sidecar_methods:compute_cross_rate"}
    },
    "kvferry.kvstore.daemon.membership.announcer": {"Announcer": {"changed": "kvferry._released.sidecar_methods:changed"}},
    "kvferry.kvstore.daemon.tiers.objects": {"ObjectTier": {"read_run": "kvferry._released.shards.bucket:read_run"}},
    "kvferry.kvstore.daemon.tiers.disk": {"DiskTier": {"evict": "kvferry._released.disk_methods:evict_from_tier"}},
    "kvferry.kvstore.daemon.tiers.disk_blocks": {
        "DiskBlocks": {
            "buffers_free": "kvferry._released.disk_methods:buffers_free",
            "evict": "kvferry._released.disk_methods:evict_from_blocks",
        }
    },
    "kvferry.kvstore.daemon.tiers.restorer": {"Restorer": {"give_up": "cancel"}},
    "kvferry.kvstore.directory.inventory": {"Inventory": {"is_told": "is_reported"}},
    "kvferry.kvstore.holds": {"Block": {"judged": "derive_state"}},
    "kvferry.kvstore.pool.allocator": {"BlockPool": {"give_way": "evict_matching"}},
    "kvferry.kvstore.pool.cache": {
        "Cache": {
            "give_up": "evict_over_quota",
            "give_up_retained": "evict_retained",
            "give_way": "evict_matching",
            "let_go": "add_released",
        }
    },
    "kvferry.kvstore.pool.journal": {"Changes": {"__init__(anew)": "is_snapshot", "anew": "is_snapshot"}},
    "kvferry.kvstore.pool.quotas": {"Quotas": {"let_go": "add_released", "most": "limits"}},
    "kvferry.router.backends.proxy.request": {
        "ProxyRequest": {"journal": "recording.journal", "trail": "recording.trail", "transcript": "recording.transcript"},
    },
    "kvferry.router.backends.proxy.backend": {"ProxyBackend": {"cluster": "_cluster"}},
    "kvferry.router.backends.reference.backend": {"ReferenceBackend": {"cluster": "_cluster"}},
    "kvferry.router.request.run": {
        "Run": {
            "cached_tokens": "stats.cached_tokens",
            "client_read_at": "progress.get_read_at",
            "completion_tokens": "stats.completion_tokens",
            "count_silence": "timeout.count_silence",
            "current_move": "position.move",
            "destination": "position.destination",
            "feedback": "position.feedback",
            "first_token_at": "progress.first_token_at",
            "has_output": "progress.has_output",
            "is_moving": "position.is_moving",
            "last_token_at": "progress.last_token_at",
            "misses": "stats.misses",
            "offer": "position.offer",
            "origin": "position.origin",
            "pair": "position.pair",
            "prompt_tokens": "stats.prompt_tokens",
            "recall": "progress.recall",
            "report": "stats.report",
            "response_id": "stats.response_id",
            "seconds_left": "timeout.seconds_left",
            "ttft_seconds": "progress.ttft_seconds",
        }
    },
    "kvferry.workers.vllm.handoff.agent": {
        "TransferAgent": {
            "__init__(parts)": "shards",
            "ask": "query_split_points",
            "begin(orders)": "plan",
            "beginning": "prefix",
            "take_ended": "take_finished",
            "take_told": "take_split_points",
            "tie": "connection",
            "wait_for_prompts": "wait_for_loads",
        },
    },
    "kvferry.workers.vllm.handoff.loads": {
        "FinishedTransfers": {"__init__(came)": "num_loaded", "came": "num_loaded"},
    },
    "kvferry.workers.vllm.scheduler_side": {
        "SchedulerSide": {
            "finished": "finish_request",
            "forget_end": "evict_failed_split",
            "is_new": "add_request",
            "late": "defer_failed_loads",
            "orders": "build_plan",
            "placed": "plan_load",
            "prefixes": "store",
            "sent": "release_sent",
            "shares": "splits",
            "tokens_elsewhere": "count_external_tokens",
            "use": "bind_pool",
        },
    },
    "kvferry.workers.vllm.sidecar.runtime": {"SidecarConnection": {"daemon": "select_session", "keep": "stay_attached"}},
    "kvferry.workers.vllm.worker_side": {
        "WorkerSide": {"begin(orders)": "plan", "carrier": "agent", "end(orders)": "plan", "take_ended": "take_finished"},
    },
}

# Constructors and functions that took the router's whole ``cluster``, with the position of that parameter. They now take its
# attributes as keyword-only parameters of the same names.
_CLUSTER_POSITIONS: dict[str, dict[str, int]] = {
    "kvferry.router.admin.findings": {"Findings": 0},
    "kvferry.router.admin.health": {"HealthTracker": 0},
    "kvferry.router.admin.link_reports": {"create_link_monitor": 1},
    "kvferry.router.admin.overview": {"describe_cluster": 0},
    "kvferry.router.api.exchange": {"Admission": 1},
    "kvferry.router.audit.sampling": {"ContinuousAudit": 1},
    "kvferry.router.backends.proxy.miss_tracking": {"MissLedger": 0},
    "kvferry.router.backends.proxy.monitor": {"ProxyMonitor": 2},
    "kvferry.router.backends.proxy.prefixes.finder": {"PrefixFinder": 0},
    "kvferry.router.backends.proxy.ranks": {"RankAssignment": 0},
    "kvferry.router.backends.proxy.resume.moves": {"Mover": 0},
    "kvferry.router.backends.reference.request": {"ReferenceRequest": 1},
    "kvferry.router.backends.sglang.monitor": {"Monitor": 2},
    "kvferry.router.backends.vllm.monitor": {"Monitor": 2},
    "kvferry.router.backends.vllm.prefetch": {"Prefetcher": 0},
    "kvferry.router.request.request_failures": {"RequestFailures": 0},
    "kvferry.router.request.run": {"Run": 2},
}

# The same for the sidecar's code that took a whole pool as ``node``.
_POOL_POSITIONS: dict[str, dict[str, int]] = {
    "kvferry._released.shards.source": {"ShardSource": 0},
    "kvferry.kvstore.daemon.cache.admin": {"BlocksService": 0},
    "kvferry.kvstore.daemon.cache.joint_writes": {"JointWrites": 0},
    "kvferry.kvstore.daemon.links.prober": {"Prober": 1},
    "kvferry.kvstore.daemon.replication.migration": {"Migration": 0},
    "kvferry.kvstore.daemon.replication.replicator": {"Replicator": 0},
    "kvferry.kvstore.daemon.tiers.disk": {"DiskTier": 0},
    "kvferry.kvstore.daemon.tiers.keeper": {"Keeper": 0},
    "kvferry.kvstore.daemon.tiers.objects": {"ObjectTier": 0},
    "kvferry.kvstore.daemon.tiers.opening": {"open_tiers": 3},
    "kvferry.kvstore.daemon.tiers.prefetcher": {"Prefetcher": 0},
    "kvferry.kvstore.daemon.tiers.restorer": {"Restorer": 0},
}


class AliasFinder(MetaPathFinder):
    """Import hook that resolves old paths, given tables in the format of the three above.

    An old path yields the same module object as the new path. The exception is a moved package whose submodules have entries
    of their own, which yields a proxy: Python binds each imported submodule to an attribute of its parent, and an old name
    could overwrite a different submodule of the new package.
    """

    def __init__(
        self, modules: dict[str, str], names: dict[str, dict[str, str]], members: dict[str, _Members] | None = None
    ) -> None:
        self._members = members or {}
        self._modules = modules
        self._names = names
        self._parents = {parent for old in (*modules, *names) for parent in _list_parents(old)}

    def find_spec(self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the spec for a path that the tables affect, or None to leave it to the standard finders."""
        names = self._names.get(fullname, {})
        members = self._members.get(fullname, {})
        is_extended = bool(names or members) or fullname in _CLUSTER_POSITIONS or fullname in _POOL_POSITIONS
        is_parent = fullname in self._parents
        new_name = self._resolve(fullname)
        if new_name is not None:
            if (moved := importlib.util.find_spec(new_name)) is not None:
                children = {old.rpartition(".")[2]: old for old in self._list_children(fullname)}
                loader = _AliasLoader(new_name, children | names, proxy=is_parent)
                is_package = is_parent or moved.submodule_search_locations is not None
                return ModuleSpec(fullname, loader, origin=moved.origin, is_package=is_package)
        elif (is_extended or is_parent) and (existing := PathFinder.find_spec(fullname, path)) is not None:
            if not is_extended:
                return None
            if existing.origin is not None:  # A directory that holds only a stale __pycache__ has no origin.
                existing.loader = _ExtendingLoader(fullname, existing.origin, names, members)
                return existing
        if names or is_parent:
            return ModuleSpec(fullname, _AliasLoader(None, names, proxy=True), is_package=is_parent)
        return None

    def _resolve(self, name: str) -> str | None:
        """Return the module's new path according to the most specific entry, or None if it has not moved."""
        for old in (name, *_list_parents(name)):
            if old in self._modules:
                return self._modules[old] + name.removeprefix(old)
        return None

    def _list_children(self, package: str) -> list[str]:
        return [old for old in (*self._modules, *self._names, *self._parents) if old.rpartition(".")[0] == package]


class _AliasLoader(Loader):
    """Loads an old path that has no source file. ``new_name`` is None if no single module replaces it."""

    def __init__(self, new_name: str | None, names: dict[str, str], *, proxy: bool) -> None:
        self._new_name = new_name
        self._names = names
        self._proxy = proxy

    def exec_module(self, module: ModuleType) -> None:
        if self._new_name is None:
            vars(module)["__all__"] = list(self._names)
        elif self._proxy:
            moved = importlib.import_module(self._new_name)
            vars(module)["__getattr__"] = lambda name: getattr(moved, name)
        else:
            # The import system returns whatever sys.modules holds after this call.
            old_name = module.__name__
            module = sys.modules[old_name] = importlib.import_module(self._new_name)
        if self._names:
            _forward_names(module, self._names)

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the code that ``python -m old.path`` runs."""
        if self._new_name is None:
            return None
        return compile(f"import runpy; runpy.run_module({self._new_name!r}, None, '__main__', True)", fullname, "exec")


class _ExtendingLoader(SourceFileLoader):
    """Loads a module from source and adds the names that have moved out of it and the old members of its classes."""

    def __init__(self, fullname: str, path: str, names: dict[str, str], members: _Members) -> None:
        super().__init__(fullname, path)
        self._members = members
        self._names = names

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _forward_names(module, self._names)
        for name, members in self._members.items():
            cls = getattr(module, name)
            for old, new in members.items():
                member, _, parameter = old.removesuffix(")").partition("(")
                setattr(cls, member, _accept_keyword(getattr(cls, member), parameter, new) if parameter else _forward_member(new))
        for parameter, positions in (("cluster", _CLUSTER_POSITIONS), ("node", _POOL_POSITIONS)):
            for name, position in positions.get(self.name, {}).items():
                from kvferry._released.whole_cluster import accept_whole  # It imports inspect, which is slow to load.

                accept_whole(module, name, parameter, position)
        if "Backlog" in self._members:
            from kvferry._released.flat_fields import accept_fields

            accept_fields(module.Backlog, _BACKLOG_FIELDS.split())


def _forward_member(path: str) -> property:
    """Return a property that reads and writes the attribute at the dotted ``path``, or binds ``module:function`` as a method."""
    module, _, function = path.partition(":")
    if function:
        return property(lambda self: MethodType(getattr(importlib.import_module(module), function), self))
    *owners, name = path.split(".")
    return property(attrgetter(path), lambda self, value: setattr(functools.reduce(getattr, owners, self), name, value))


def _accept_keyword(method: Callable[..., object], old: str, new: str) -> Callable[..., object]:
    """Wrap a method so that its parameter ``new`` can also be passed as ``old``."""

    @functools.wraps(method)
    def call(*args: object, **kwargs: object) -> object:
        if old in kwargs and new not in kwargs:
            kwargs[new] = kwargs.pop(old)
        return method(*args, **kwargs)

    return call


def _forward_names(module: ModuleType, names: dict[str, str]) -> None:
    """Give the module a ``__getattr__`` that imports ``names`` on demand and leaves other names to the one it had."""
    fallback = vars(module).get("__getattr__")

    def get_attribute(name: str) -> object:
        if name in names:
            module_name, _, attribute = names[name].partition(":")
            found = importlib.import_module(module_name)
            return attrgetter(attribute)(found) if attribute else found
        if fallback is not None:
            return fallback(name)
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = get_attribute


def _list_parents(name: str) -> list[str]:
    """Return the packages that contain a module, innermost first."""
    parts = name.split(".")
    return [".".join(parts[:end]) for end in range(len(parts) - 1, 0, -1)]
