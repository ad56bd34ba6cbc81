# `kvferry bench reuse` on vLLM. The other stores are installed beside its environment, which stays as the tests need it.
REUSE_PACKAGES := .venv-reuse
REUSE_MODEL := build/long
REUSE_KVFERRY := .venv-vllm-$(CPU_VLLM)/bin/kvferry

# Mooncake links against libcurl and libnuma.
PACKAGES.bench-reuse := curl libnuma1

.PHONY: bench-reuse

bench-reuse: setup $(REUSE_KVFERRY) $(REUSE_PACKAGES)/.ready $(REUSE_MODEL)/config.json ## compare KV stores on agent sessions with real vLLM; ARGS goes to `kvferry bench reuse`
	PYTHONPATH='$(abspath $(REUSE_PACKAGES))' OMP_NUM_THREADS=1 $(REUSE_KVFERRY) bench reuse --engine vllm \
		--model $(REUSE_MODEL) --vllm-args=--enforce-eager $(ARGS)

$(REUSE_PACKAGES)/.ready: tests/kvferry/bench/requirements-reuse.txt $(ENGINE_READY)
	rm -rf $(@D)
	$(call pip-install,$(ENGINE_VENV)) --no-deps --target $(@D) --constraint constraints.txt --requirement $<
	@touch $@

$(REUSE_MODEL)/config.json: | $(READY)
	$(BIN)/python -m tests.kvferry.bench.long_model $(@D)
