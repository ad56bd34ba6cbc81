PACKAGES.sim-vllm = $(PACKAGES.setup-vllm)

.PHONY: sim-vllm

sim-vllm: setup-vllm ## simulate the connector under vLLM's scheduler with SEEDS (200) new seeds; SEED=n replays one with its trace
	$(VLLM_VENV)/bin/python -m tests.sim.vllm $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(ARGS)
