# What the engines' environments share: their Python, and a native core that it can load.
ENGINE_TORCH := torch==2.13.0
# Creates $(@D) for the engines' Python. Its pip comes from ENGINE_VENV, because Debian 12's takes three times as long.
define create-engine-venv
$(ENGINE_VENV)/bin/python -m venv --clear --without-pip $(@D)
$(ENGINE_VENV)/bin/python -m pip --disable-pip-version-check --python $(@D)/bin/python install --quiet --constraint constraints.txt pip setuptools
endef

$(ENGINE_READY): | system-packages
	@$(ENGINE_PYTHON) -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 14) and "The engines need Python 3.11 to 3.13. Select one with make ENGINE_PYTHON=...")'
	$(ENGINE_PYTHON) -m venv --clear $(ENGINE_VENV)
	$(call pip-install,$(ENGINE_VENV)) --constraint constraints.txt --upgrade nanobind pip setuptools
	@touch $@

# From 3.12 on, it loads .venv's core, which has the stable ABI.
$(ENGINE_CORE): $(ENGINE_READY) $(CORE)
	$(ENGINE_VENV)/bin/python -c 'import sys; sys.exit(sys.version_info < (3, 12))' || $(ENGINE_VENV)/bin/python setup.py --quiet build_ext --inplace
	@touch $@

# kvferry's dependencies and pytest, for the suites that run in an engine's own environment.
$(ENGINE_PACKAGES): $(ENGINE_READY) constraints.txt pyproject.toml | $(ENGINE_CORE) $(INSTALLED)
	$(call install-torch,$(ENGINE_VENV),$(ENGINE_TORCH))
	@$(BIN)/python scripts/list_requirements.py router worker redis object sim otel dev | grep -v '^kvferry' >$@.txt
	@grep -v '^torch==' constraints.txt >$@.constraints
	$(call pip-install,$(ENGINE_VENV)) --constraint $@.constraints --requirement $@.txt
	@site=$(call site-packages,$(ENGINE_VENV)); rm -rf "$${site:?}"/kvferry-*.dist-info; \
	cp -r "$(call site-packages,$(VENV))"/kvferry-*.dist-info "$$site"
	@echo '$(CURDIR)' >"$(call site-packages,$(ENGINE_VENV))/kvferry.pth"
	@touch $@
