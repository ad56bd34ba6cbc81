PACKAGES.test-links := $(PACKAGES.test) util-linux
PACKAGES.test-stalls := $(PACKAGES.test-links)
PACKAGES.bench-links := $(PACKAGES.test-rdma)
# Mooncake links against libcurl and libnuma.
PACKAGES.bench-network := curl iproute2 libnuma1 util-linux

# Mooncake is installed beside .venv, which stays as the tests need it.
MOONCAKE_PACKAGES := build/mooncake

.PHONY: test-links test-stalls bench-links bench-network

test-links: setup ## plant 20 link faults in network namespaces, and report their detection and the effect of steering
	unshare --net $$([ "$$(id -u)" = 0 ] || echo --map-root-user) $(PYTEST) tests/system/links --capture=no $(ARGS)

test-stalls: setup-vllm setup-sglang ## drop jumbo frames between sidecars in network namespaces, also under real vLLM and SGLang
	$(VLLM_PYTHONS) KVFERRY_SGLANG_PYTHON='$(abspath $(SGLANG_VENV))/bin/python' \
		unshare --net $$([ "$$(id -u)" = 0 ] || echo --map-root-user) $(PYTEST) tests/system/stalls --capture=no $(ARGS)

bench-links: setup ## measure how soon a lossy, slow or dead soft-RoCE port is named; ARGS='--healthy-minutes 20' counts false incidents
	.venv/bin/python -m tests.system.links.roce.bench $(ARGS)

bench-network: setup $(MOONCAKE_PACKAGES)/.ready ## run concurrent hand-offs over shaped links, beside NIXL and Mooncake; ARGS goes to `python -m tests.benchmarks network`
	PYTHONPATH='$(abspath $(MOONCAKE_PACKAGES))' unshare --net $$([ "$$(id -u)" = 0 ] || echo --map-root-user) \
		$(BIN)/python -m tests.benchmarks network --staged --peer nixl-tuned,mooncake --rounds 3 $(ARGS)

$(MOONCAKE_PACKAGES)/.ready: $(VENV)/pyvenv.cfg | $(READY)
	rm -rf $(@D)
	$(call pip-install,$(VENV)) --no-deps --target $(@D) mooncake-transfer-engine-non-cuda==0.3.15
	@touch $@
