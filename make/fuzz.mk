PACKAGES.fuzz := clang libclang-rt-dev
FUZZ := build/fuzz
FUZZ_SECONDS ?= 60
FUZZ_CXX := clang++ -std=c++17 -O1 -gline-tables-only -Ikvferry/native -fsanitize=fuzzer,address,undefined -fno-sanitize-recover=all \
	-DFUZZING_BUILD_MODE_UNSAFE_FOR_PRODUCTION
FUZZ_SOURCES := tests/native/fuzz/parsers.cpp $(wildcard $(addprefix kvferry/native/,endpoint.cpp common/*.cpp shm/*.cpp tcp/*.cpp))

.PHONY: fuzz fuzz-parsers fuzz-events fuzz-json fuzz-values
fuzz: fuzz-parsers fuzz-events fuzz-json fuzz-values ## fuzz the native parsers under ASan and UBSan for 4 x FUZZ_SECONDS (60)

fuzz-events: FUZZ_FLAGS := -dict=tests/native/fuzz/events.dict
fuzz-json: FUZZ_FLAGS := -dict=tests/native/fuzz/json.dict
fuzz-parsers fuzz-events fuzz-json fuzz-values: fuzz-%: $(FUZZ)/%
	@mkdir -p $<-corpus
	$< $<-corpus -max_total_time=$(FUZZ_SECONDS) -max_len=2048 -timeout=20 $(FUZZ_FLAGS) \
		-artifact_prefix=$<- -print_funcs=0 $(if $(SEED),-seed=$(SEED)) $(ARGS)

$(FUZZ)/events: $(FUZZ)/tests/native/fuzz/events.o $(FUZZ)/kvferry/native/relay/events.o
	$(FUZZ_CXX) $^ -o $@

$(FUZZ)/json: $(FUZZ)/tests/native/fuzz/json.o $(addprefix $(FUZZ)/kvferry/native/prompts/,json.o parts.o index.o)
	$(FUZZ_CXX) $^ -o $@

$(FUZZ)/values: $(FUZZ)/tests/native/fuzz/values.o
	$(FUZZ_CXX) $^ -o $@

$(FUZZ)/parsers: $(FUZZ_SOURCES:%.cpp=$(FUZZ)/%.o)
	$(FUZZ_CXX) $^ -o $@

$(FUZZ)/%.o: %.cpp $(wildcard kvferry/native/*.hpp kvferry/native/*/*.hpp) | system-packages
	@mkdir -p $(@D)
	$(FUZZ_CXX) -c $< -o $@
