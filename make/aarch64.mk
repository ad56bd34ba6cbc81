PACKAGES.compile-aarch64 := g++-aarch64-linux-gnu
PACKAGES.test-aarch64 := $(PACKAGES.compile-aarch64) debian-archive-keyring mmdebstrap qemu-user
ARM := build/aarch64
ARM_SOURCES := $(wildcard kvferry/native/*.cpp kvferry/native/*/*.cpp)
ARM_HEADERS := $(wildcard kvferry/native/*.hpp kvferry/native/*/*.hpp)
# The host supplies only the headers of xxHash and libibverbs, which are the same on every architecture.
ARM_CXX := aarch64-linux-gnu-g++ -std=c++17 -fPIC -fvisibility=hidden -fno-strict-aliasing -Wall -Wextra \
	-Wno-missing-field-initializers -DKVFERRY_VERBS=1 -Ikvferry/native -idirafter /usr/include
NANOBIND = $(shell $(BIN)/python -c 'import nanobind; print(nanobind.__path__[0])')
ARM_PYTHON_FLAGS = $(addprefix -isystem ,$(NANOBIND)/include $(NANOBIND)/ext/robin_map/include $(ARM)/root/usr/include/python3.11) \
	-idirafter $(ARM)/root/usr/include

.PHONY: compile-aarch64 test-aarch64

# The bindings take most of a build's time, need AArch64's Python, and do not depend on the architecture.
compile-aarch64: $(patsubst %.cpp,$(ARM)/quick/%.o,$(filter-out kvferry/native/bindings/%,$(ARM_SOURCES))) ## cross-compile the native core for AArch64, without its Python bindings

test-aarch64: $(ARM)/_core.so ## test the native core for AArch64 under qemu-user
	tests/native/aarch64/run $(ARGS)

# Only code that depends on the architecture needs the assembler.
$(ARM)/quick/%.o: %.cpp $(ARM_HEADERS) $(ARM)/quick/std.hpp.gch
	@mkdir -p $(@D)
	@$(ARM_CXX) -Werror -include $(ARM)/quick/std.hpp $< $$(grep -qE '__aarch64__|__x86_64__|spinner_\.spin' $< && echo -c -o $@ || echo -fsyntax-only)
	@touch $@

$(ARM)/quick/std.hpp.gch: | system-packages
	@mkdir -p $(@D)
	@printf '#include <%s>\n' algorithm atomic condition_variable deque functional map memory mutex string thread unordered_map vector >$(basename $@)
	@$(ARM_CXX) $(basename $@) -o $@

$(ARM)/_core.so: $(ARM_SOURCES:%.cpp=$(ARM)/%.o) $(ARM)/nanobind.o
	aarch64-linux-gnu-g++ -shared $^ -o $@

$(ARM)/%.o: %.cpp $(ARM_HEADERS) $(ARM)/python
	@mkdir -p $(@D)
	@echo 'Compiling $< for AArch64'
	@$(ARM_CXX) -O2 $(ARM_PYTHON_FLAGS) -c $< -o $@

$(ARM)/nanobind.o: $(ARM)/python
	@$(ARM_CXX) -O2 $(ARM_PYTHON_FLAGS) -c $(NANOBIND)/src/nb_combined.cpp -o $@

$(ARM)/python: tests/native/aarch64/prepare constraints.txt | $(READY) $(ENGINE_READY)
	tests/native/aarch64/prepare $(ENGINE_VENV)/bin/python
