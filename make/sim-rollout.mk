.PHONY: sim-rollout

sim-rollout: setup ## simulate rollouts with SEEDS (200) new seeds; SEED=n replays one with its trace
	$(BIN)/python -m tests.sim.rollout $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(ARGS)
