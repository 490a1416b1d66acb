# Every target creates .venv if it is missing. Only Python 3.10 or later is needed:
#   make demo PYTHON=/path/to/python3.12     uses another interpreter for the new .venv
#   make test ARGS='-k wire'                 passes arguments to the command
#   make test JOBS=4                         runs that many test files at a time (default: 2, and 3 for integration and portable)
#   make test ARGS=--cold-start              starts a new interpreter for every process instead of forking
#   make platforms ARGS=windows              runs one job: arm64, windows, versions, lowest, transformers, slurm, ray or programs
PYTHON ?= python3
VENV ?= .venv
ARGS ?=
JOBS ?=
PLATFORMS_CACHE ?= .platforms
BIN = $(VENV)/bin
# Some pinned versions need Python 3.11. On Python 3.10, pip chooses the versions.
PINS = $$($(BIN)/python -c 'import sys; print("-c constraints.txt" * (sys.version_info >= (3, 11)))')
INSTALL = $(BIN)/python -m pip install --disable-pip-version-check --no-compile $(PINS)
# pip would compile on one core, including the packages' own tests. Like pip, this ignores files that do not compile.
COMPILE = $(BIN)/python -W ignore -m compileall -qq -j 0 -x 'site-packages/.*/tests/' $(VENV)/lib || true
STAMP = $(VENV)/.frogzmq-installed
ECOSYSTEM = $(VENV)/.frogzmq-ecosystem
DOCS = $(VENV)/.frogzmq-docs

all: test

demo: $(STAMP)
	@$(BIN)/python tools/demo.py $(ARGS)

# CONTRIBUTING.md describes the three tiers of tests: test, integration and soak.
test: $(STAMP)
	@$(BIN)/python -m pytest -n $(or $(JOBS),2) --dist loadfile --tier=first $(ARGS)

# Runs failed tests once more, and lists those that pass then in a file that is named after the target.
FLAKY = build/flaky/$@.txt
PYTEST_WITH_RETRY = $(BIN)/python -m pytest -n $(or $(JOBS),3) --dist loadfile --retry-failed=$(FLAKY)

integration: $(ECOSYSTEM)
	@rm -f $(FLAKY)
	@$(PYTEST_WITH_RETRY) --tier=integration $(ARGS)
	@$(MAKE) --no-print-directory portable

# The tests of everything that differs between the implementations, from polling to a team that loses a member.
PORTABLE_TESTS ?= tests/platform tests/keys tests/test_files.py tests/memory/test_arena.py \
	tests/daemon/transport tests/daemon/monitoring/test_published.py tests/daemon/ranks/test_disconnects.py \
	tests/daemon/ranks/test_server.py tests/daemon/process/test_killed_peer.py tests/daemon/process/test_restart.py \
	tests/client/test_client.py tests/backend/collectives/test_bitwise_results.py tests/backend/collectives/test_p2p.py \
	tests/cli/test_doctor.py tests/cli/test_run.py tests/team/test_real_processes.py \
	tests/wire/test_published.py tests/daemon/process/test_finding_the_peer.py \
	tests/store/test_disk.py tests/store/test_checkout.py tests/remote/worker tests/remote/test_snapshots.py \
	tests/streaming/test_files.py tests/streaming/test_stream.py

portable: $(STAMP)
	@rm -f $(FLAKY)
	@FROGZMQ_PLATFORM=portable $(PYTEST_WITH_RETRY) $(PORTABLE_TESTS) $(ARGS)

soak: $(ECOSYSTEM)
	@$(BIN)/python -m pytest -n $(or $(JOBS),2) --dist loadfile -m soak $(ARGS)

platforms: $(ECOSYSTEM)
	@$(BIN)/python tools/platforms --cache '$(PLATFORMS_CACHE)' $(ARGS)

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

format: $(STAMP)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

$(STAMP): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 10))' || \
	  { echo 'frogzmq needs Python 3.10 or later. Select an interpreter with: make ... PYTHON=/path/to/python3' >&2; exit 1; }
	@echo 'Setting up $(VENV). This installs PyTorch, which takes a few minutes the first time.'
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV) || \
	  { rm -rf $(VENV); echo 'python3 -m venv failed; on Debian and Ubuntu: apt install python3-venv' >&2; exit 1; }
	@$(INSTALL) -e '.[torch,dev]'
	@$(COMPILE)
	@touch $(STAMP)

# Accelerate, Lightning and Transformers are large, and `make test` does not need them.
$(ECOSYSTEM): $(STAMP)
	@$(INSTALL) -e '.[torch,ecosystem]'
	@$(COMPILE)
	@touch $(ECOSYSTEM)

$(DOCS): $(STAMP)
	@$(INSTALL) -e '.[docs]'
	@$(COMPILE)
	@touch $(DOCS)

clean:
	rm -rf $(VENV) .platforms build dist site *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
	find frogzmq tests tools examples -name __pycache__ -type d -prune -exec rm -rf {} +

.PHONY: all demo test integration portable soak platforms check docs bench format clean
