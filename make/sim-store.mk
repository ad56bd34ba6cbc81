.PHONY: sim-store

sim-store: setup ## simulate the KV store with SEEDS (200) new seeds; SEED=n replays one with its trace
	$(BIN)/python -m tests.sim.store $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(ARGS)
