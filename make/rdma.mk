PYVERBS := $(VENV)/.pyverbs
PACKAGES.test-rdma-vllm := $(PACKAGES.test-rdma) $(PACKAGES.setup-vllm)

.PHONY: test-rdma-vllm sim-rails

test-rdma: export KVFERRY_RDMA_GUESTS = $(JOBS)
test-rdma test-slow test-ci: $(PYVERBS)

# One extended test runs a model. .venv may have a CUDA build of torch, which needs more mappings than a User-Mode Linux guest gets.
ifeq ($(findstring not extended,$(ARGS)),)
test-rdma: export KVFERRY_ENGINE_PYTHON = $(abspath $(ENGINE_VENV))/bin/python
test-rdma: $(ENGINE_PACKAGES)
endif

# Debian's python3-pyverbs is for its own Python.
$(PYVERBS): $(VENV)/pyvenv.cfg | $(BUILD_TOOLS) system-packages
	scripts/install-pyverbs $(BIN)/python
	@touch $@

test-rdma-vllm: setup .venv-vllm-$(CPU_VLLM)/bin/kvferry ## run the device path rdma between two real vLLMs; needs the RDMA hosts A and B
	KVFERRY_VLLM_PYTHON='$(abspath .venv-vllm-$(CPU_VLLM))/bin/python' $(PYTEST) tests/rdma/test_vllm.py $(ARGS)

sim-rails: setup ## simulate changing RDMA hosts with SEEDS (200) new seeds; SEED=n replays one with its logs
	$(BIN)/python -m tests.sim.rails $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(ARGS)
