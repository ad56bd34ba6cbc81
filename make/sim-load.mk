.PHONY: sim-load

sim-load: setup ## simulate routers under load with SEEDS (200) new seeds; SEED=n replays one with its trace
	$(BIN)/python -m tests.sim.load $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(ARGS)
