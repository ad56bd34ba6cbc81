LOADGEN_VENV := .venv-loadgen

PACKAGES.test-loadgen := $(PACKAGES.setup-vllm) iproute2

.PHONY: test-loadgen

test-loadgen: setup-vllm $(LOADGEN_VENV)/.ready ## run the documented AIPerf and GuideLLM commands over real vLLM, in a private network namespace
	KVFERRY_VLLM_PYTHON='$(abspath $(VLLM_VENV))/bin/python' KVFERRY_LOADGEN_BIN='$(abspath $(LOADGEN_VENV))/bin' \
		tests/sglang/run $(PYTEST) tests/system/loadgen $(ARGS)

$(LOADGEN_VENV)/.ready: tests/system/loadgen/requirements.txt $(ENGINE_READY)
	@echo 'Creating $(LOADGEN_VENV) (a few minutes)'
	$(create-engine-venv)
	$(call install-torch,$(LOADGEN_VENV),$(ENGINE_TORCH))
	$(call pip-install,$(LOADGEN_VENV)) --no-compile --requirement $<
	@touch $@
