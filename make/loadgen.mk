LOADGEN_VENV := .venv-loadgen

PACKAGES.test-loadgen := $(PACKAGES.setup-vllm) iproute2

.PHONY: test-loadgen

test-loadgen: setup-vllm $(LOADGEN_VENV)/.ready ## run the documented AIPerf and GuideLLM commands over real vLLM, in a private network namespace
	KVFERRY_VLLM_PYTHON='$(abspath $(VLLM_VENV))/bin/python' KVFERRY_LOADGEN_BIN='$(abspath $(LOADGEN_VENV))/bin' \
		tests/sglang/run $(PYTEST) tests/system/loadgen $(ARGS)

$(LOADGEN_VENV)/.ready: tests/system/loadgen/requirements.txt $(VENV)/pyvenv.cfg | $(READY)
	@echo 'Creating $(LOADGEN_VENV) (a few minutes)'
	$(BIN)/python -m venv --clear $(LOADGEN_VENV)
	@site=$(call site-packages,$(LOADGEN_VENV)); \
	cp -al "$(call site-packages,$(VENV))"/*torch* "$$site" 2>/dev/null || rm -rf "$${site:?}"/*torch*
	$(call install-torch,$(LOADGEN_VENV),torch==2.13.0)
	$(call pip-install,$(LOADGEN_VENV)) --no-compile --requirement $<
	@touch $@
