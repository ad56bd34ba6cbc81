# The vLLM whose CUDA wheel supplies the copy operator and the extensible cache.
CUDA_VLLM := 0.36.0
CUDA_VENV := .venv-cuda
CUDA_STANDIN := $(CUDA_VENV)/standin/libcuda.so.1
CUDA_PYTEST := LD_PRELOAD='$(abspath $(CUDA_STANDIN))' VLLM_NO_USAGE_STATS=1 $(CUDA_VENV)/bin/python -m pytest -q --require-passed

.PHONY: test-cuda test-cuda-sglang test-gpu require-gpu bench-gpu bench-steps bench-drain bench-pause bench-audit bench-audit-steps bench-descriptors

test-cuda: setup $(CUDA_STANDIN) ## run the GPU code on CUDA builds of torch and vLLM, over a stand-in driver; needs no GPU
	$(CUDA_PYTEST) tests/system/cuda $(ARGS)

# torch comes from the first of these environments, and SGLang from the second.
# SGLang's huggingface_hub lacks the pytest plug-in that the newer one further down the path declares.
test-cuda-sglang: setup-sglang $(CUDA_STANDIN) ## run SGLang's hand-offs, moves and audits over the stand-in driver; needs no GPU
	PYTHONPATH="$(call site-packages,$(CUDA_VENV)):$(call site-packages,$(SGLANG_VENV))" KVFERRY_TEST_CUDA_SGLANG=1 \
		$(CUDA_PYTEST) -p no:huggingface_hub tests/system/cuda/with_sglang $(ARGS)

# These two install nothing. They use the environment that has vLLM and kvferry.
test-gpu: require-gpu ## test real vLLM on one NVIDIA GPU, in the active environment
	python3 -m pytest tests/vllm/gpu $(ARGS)

bench-gpu: require-gpu ## compare kvferry with vLLM's offloading and NIXL on one NVIDIA GPU, in the active environment
	python3 -m tests.vllm.gpu.bench $(ARGS)

require-gpu:
	@python3 -c 'import sys, torch, vllm; sys.exit(not torch.cuda.is_available())' || \
		{ echo 'This needs an NVIDIA GPU, and an active environment with vLLM and kvferry. make test-cuda needs neither.' >&2; exit 1; }

bench-descriptors: setup ## count the DMA descriptors of a store copy and of a staging copy; needs no GPU
	$(BIN)/python -m tests.workers.vllm.store.bench_descriptors $(ARGS)

# The .pth file lends kvferry, its dependencies and pytest. It is written last, or pip would find its lender's torch.
$(CUDA_VENV)/.ready: tests/system/cuda/requirements.txt $(ENGINE_READY) | $(ENGINE_PACKAGES)
	@echo 'Creating $(CUDA_VENV) (a few minutes, 6 GB)'
	$(create-engine-venv)
	$(call pip-install,$(CUDA_VENV)) --no-compile --requirement $<
	$(call pip-install,$(CUDA_VENV)) --no-compile --no-deps vllm==$(CUDA_VLLM)
	@printf '%s\n' '$(CURDIR)' "$(call site-packages,$(ENGINE_VENV))" >"$(call site-packages,$(CUDA_VENV))/kvferry.pth"
	@touch $@

$(CUDA_STANDIN): $(wildcard tests/system/cuda/standin/*) $(CUDA_VENV)/.ready
	@mkdir -p $(@D)
	$(CXX) -std=c++17 -Wall -Wextra -shared -fPIC -Wl,-soname,$(@F) -isystem "$(call site-packages,$(CUDA_VENV))/nvidia/cu13/include" \
		$(filter %.cpp,$^) -o $@
	echo 'const char* nvmlErrorString() { return "there is no NVML"; }' | $(CXX) -x c -shared -fPIC -Wl,-soname,libnvidia-ml.so.1 - -o $(@D)/libnvidia-ml.so.1

bench-steps: setup-vllm ## compare the CPU time of a decode step with kvferry and with NIXL, on real vLLM
	KVFERRY_VLLM_PYTHON='$(abspath $(VLLM_VENV))/bin/python' $(BIN)/python -m tests.vllm.bench.bench_steps $(ARGS)

bench-drain: setup-vllm ## measure how long a real vLLM with long streams takes to drain
	KVFERRY_VLLM_PYTHON='$(abspath $(VLLM_VENV))/bin/python' $(BIN)/python -m tests.vllm.bench.bench_drain $(ARGS)

bench-pause: setup-vllm ## compare how long a real vLLM pair and one plain engine take to pause
	KVFERRY_VLLM_PYTHON='$(abspath $(VLLM_VENV))/bin/python' $(BIN)/python -m tests.vllm.bench.bench_pause $(ARGS)

bench-audit-steps: setup $(CUDA_STANDIN) ## measure how long an audit of 100k tokens at TP8 delays an engine step; needs no GPU
	LD_PRELOAD='$(abspath $(CUDA_STANDIN))' $(CUDA_VENV)/bin/python -m tests.system.cuda.bench_audit $(ARGS)

bench-audit: setup-vllm ## measure what the continuous audit costs on real vLLM
	KVFERRY_VLLM_PYTHON='$(abspath $(VLLM_VENV))/bin/python' $(BIN)/python -m tests.vllm.bench.bench_audit $(ARGS)
