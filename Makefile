# Every target creates .venv if it is missing. Only Python 3.10 or later is needed:
#   make demo PYTHON=/path/to/python3.12     uses another interpreter for the new .venv
#   make test ARGS='-k wire'                 passes arguments to the command
#   make test JOBS=4                         runs that many test files at a time (default: one per core, up to 8)
#   make test ARGS=--cold-start              starts a new interpreter for every process instead of forking
#   make exhaustive TABLES=merges            runs the cases of one table that CI leaves out (see CONTRIBUTING.md)
#   make platforms ARGS=windows              runs one job: arm64, windows, versions, lowest, transformers, slurm, ray or programs
#   make gpu ARGS=finetune                   runs one part: tests, finetune or steps
PYTHON ?= python3
VENV ?= .venv
ARGS ?=
JOBS ?=
TABLES ?=
PLATFORMS_CACHE ?= .platforms
BIN = $(VENV)/bin
PINS = -c constraints.txt
INSTALL = UV_HTTP_TIMEOUT=180 $(BIN)/uv pip install --quiet --python $(BIN)/python $(PINS)
# Nothing is compiled in advance, because few of the installed modules are used. Python must cache those.
unexport PYTHONDONTWRITEBYTECODE
# At most 8, because each pytest worker collects all tests and imports torch.
CORES = $$($(BIN)/python -c 'from frogzmq.base.platform.processes import usable_cpu_count; print(min(usable_cpu_count(), 8))')
STAMP = $(VENV)/.frogzmq-installed
ECOSYSTEM = $(VENV)/.frogzmq-ecosystem
DOCS = $(VENV)/.frogzmq-docs

all: test

demo: $(STAMP)
	@$(BIN)/python tools/demo $(ARGS)

# Ends a run with its most expensive tests, and lists all in a file that is named after the target.
CPU_TIMES = --cpu-times=build/cpu-times/$@.tsv

# CONTRIBUTING.md describes the three tiers of tests: test, integration and soak.
test: $(STAMP)
	@$(BIN)/python -m pytest -n $(or $(JOBS),$(CORES)) --dist loadfile --tier=first $(CPU_TIMES) $(ARGS)

# Runs failed tests once more, and lists those that pass then in a file that is named after the target.
FLAKY = build/flaky/$@.txt
# These tests also wait for processes, so two more workers keep the cores busy.
WITH_RETRY = -n $(or $(JOBS),$$(($(CORES) + 2))) --dist loadfile --retry-failed=$(FLAKY)

integration: $(ECOSYSTEM)
	@rm -f $(FLAKY)
	@$(BIN)/python -m pytest $(WITH_RETRY) --tier=integration $(CPU_TIMES) $(ARGS)
	@$(MAKE) --no-print-directory portable

# These simulate a worker's decisions in virtual time. Its other tests cover its files and processes.
WORKER_SIMULATIONS = %simulation.py %/test_health.py %/test_lifecycle.py %/test_placement.py %/test_retries.py
# These use no socket, process or lock.
WORKER_UNITS = %/test_build.py %/test_device_problems.py %/test_log.py
PORTABLE_WORKER_TESTS = $(filter-out $(WORKER_SIMULATIONS) $(WORKER_UNITS),$(wildcard tests/fleet/remote/worker/test_*.py))
# The tests of everything that differs between the implementations, from polling to a team that loses a member.
PORTABLE_TESTS ?= tests/base/platform tests/fabric/keys tests/base/test_files.py tests/fabric/memory/test_arena.py \
	tests/fabric/daemon/transport tests/fabric/daemon/monitoring/test_published.py \
	tests/fabric/daemon/ranks/test_disconnects.py tests/fabric/daemon/ranks/test_server.py \
	tests/fabric/daemon/process/test_killed_peer.py tests/fabric/daemon/process/test_restart.py \
	tests/fabric/client/test_client.py tests/backend/collectives/test_bitwise_results.py \
	tests/backend/collectives/test_p2p.py tests/cli/test_doctor.py tests/fleet/local/test_run.py \
	tests/team/test_real_processes.py tests/fabric/wire/test_published.py \
	tests/fabric/daemon/process/test_finding_the_peer.py tests/fabric/store/test_disk.py \
	tests/fabric/store/test_checkout.py $(PORTABLE_WORKER_TESTS) tests/fleet/remote/test_snapshots.py \
	tests/streaming/test_files.py tests/streaming/test_stream.py tests/fabric/daemon/test_workers.py \
	tests/fabric/daemon/discovery/test_access.py::test_another_local_user_reads_nothing_through_any_port

portable: $(STAMP)
	@rm -f $(FLAKY)
	@FROGZMQ_PLATFORM=portable $(BIN)/python -m pytest $(WITH_RETRY) $(CPU_TIMES) $(PORTABLE_TESTS) $(ARGS)

soak: $(ECOSYSTEM)
	@$(BIN)/python -m pytest -n $(or $(JOBS),2) --dist loadfile -m soak $(ARGS)

platforms: $(ECOSYSTEM)
	@$(BIN)/python tools/platforms --cache '$(PLATFORMS_CACHE)' $(ARGS)

# Tracing slows the tests, so they get more time. The report is also written if a test fails.
coverage: $(ECOSYSTEM)
	@rm -rf build/coverage $(FLAKY)
	@$(BIN)/coverage run -m pytest $(WITH_RETRY) --timeout=600 $(ARGS); status=$$?; \
	  $(BIN)/coverage combine --quiet && $(BIN)/coverage report && exit $$status

# What CI leaves out. Each part is also a target of its own, and runs even if an earlier one has failed.
release-check:
	@$(MAKE) --no-print-directory --keep-going wheel exhaustive soak newest

WHEEL_BIN = $(abspath build/wheel/venv/bin)

# Builds the wheel from the source distribution, installs it, and uses it away from the checkout's modules.
wheel: $(STAMP)
	rm -rf dist build/wheel
	$(BIN)/hatchling build --target sdist
	$(BIN)/python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir dist dist/*.tar.gz
	$(BIN)/python -m venv build/wheel/venv
	$(WHEEL_BIN)/python -m pip install --quiet $(PINS) "$$(echo dist/*.whl)[torch]"
	PATH="$(WHEEL_BIN):$$PATH" sh tools/platforms/installed.sh

exhaustive: $(ECOSYSTEM)
	@$(BIN)/python -m pytest -n $(or $(JOBS),$(CORES)) --dist loadfile --exhaustive -m 'exhaustive or hypothesis' \
	  $(addprefix --table=,$(TABLES)) $(ARGS)

NEWEST = $(PLATFORMS_CACHE)/unpinned
NEWEST_TESTS ?= tests/algorithms tests/backend tests/cli tests/examples tests/integrations tests/streaming tests/team \
	tests/project/test_torch_names.py tests/project/test_versions.py tests/tools/test_platforms.py

# Tests the newest releases on PyPI that pyproject.toml allows. With CUDA's libraries, they take about 8 GB.
newest: $(STAMP)
	@rm -f $(FLAKY)
	test -d $(NEWEST) || $(BIN)/python -m venv $(NEWEST)
	$(BIN)/uv pip install --quiet --python $(NEWEST) --upgrade --compile-bytecode -e '.[dev,ecosystem]'
	@$(NEWEST)/bin/python -m pip freeze | grep -E '^(torch|transformers|accelerate|peft|trl|lightning)=='
	@$(NEWEST)/bin/python -m pytest $(WITH_RETRY) $(NEWEST_TESTS) $(ARGS)

check: $(STAMP)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python tools/check_portability.py

# mkdocstrings looks for ruff on the PATH to format signatures.
docs: $(DOCS)
	PATH="$(abspath $(BIN)):$$PATH" mkdocs build --strict $(ARGS)

bench: $(STAMP)
	@$(BIN)/frogzmq bench $(ARGS)
	$(if $(ARGS),,@$(BIN)/frogzmq bench --collectives)

# Measures the README's table. See docs/benchmarks.md.
comparison: $(ECOSYSTEM)
	@$(BIN)/python tools/comparison $(ARGS)

# Unlike the other targets, this uses the active environment, whose PyTorch suits the GPU, and installs nothing.
gpu:
	@$(PYTHON) tools/gpu $(ARGS)

# Python 3.10 also needs tomli, and Windows colorama. pip cannot replace itself.
constraints: $(STAMP)
	mkdir -p build && sed -n 's/ ;.*//; /==/p' constraints.txt > build/pins.txt
	printf 'colorama\ntomli\n' | $(BIN)/uv pip compile --quiet pyproject.toml - --all-extras --python-version 3.11 \
	  --no-annotate --no-header --no-emit-package pip -o build/pins.txt $(ARGS)
	$(BIN)/python tools/generate/constraints.py build/pins.txt > constraints.txt

format: $(STAMP)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

$(STAMP): pyproject.toml constraints.txt tests/support/running/lazy_gc.pth
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 10))' || \
	  { echo 'frogzmq needs Python 3.10 or later. Select an interpreter with: make ... PYTHON=/path/to/python3' >&2; exit 1; }
	@echo 'Setting up $(VENV). This installs PyTorch, which takes a few minutes the first time.'
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV) || \
	  { rm -rf $(VENV); echo 'python3 -m venv failed; on Debian and Ubuntu: apt install python3-venv' >&2; exit 1; }
	@# pip's own settings may select a build of PyTorch, and uv does not read them.
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --no-deps $(PINS) torch uv
	@$(INSTALL) -e '.[torch,dev]'
	@cp tests/support/running/lazy_gc.pth $(VENV)/lib/python*/site-packages
	@touch $(STAMP)

# Accelerate, Lightning and Transformers are large, and `make test` does not need them.
$(ECOSYSTEM): $(STAMP)
	@$(INSTALL) -e '.[torch,ecosystem]'
	@touch $(ECOSYSTEM)

$(DOCS): $(STAMP)
	@$(INSTALL) -e '.[docs]'
	@touch $(DOCS)

clean:
	rm -rf $(VENV) .platforms build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
	find frogzmq tests tools examples -name __pycache__ -type d -prune -exec rm -rf {} +

.PHONY: all demo test integration portable soak platforms coverage release-check wheel exhaustive newest check docs bench comparison gpu constraints format clean
