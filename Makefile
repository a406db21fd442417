# Each target installs what it needs: Debian packages and the virtual environment (see .ci/setup).
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
.NOTPARALLEL:

# Container images often set this. Every process would then compile hamgr and the tests again.
unexport PYTHONDONTWRITEBYTECODE

BIN := .venv/bin
VENV := .venv/.ready
TEST_VENV := .venv/.test-ready
COMPILED := build/compiled/.ready
PYTEST := $(BIN)/pytest --durations=5 -rs
SIMULATE := $(BIN)/python -m tests.simulator
SIMULATE_COMPILED := PYTHONPATH=build/compiled:. $(BIN)/python -P -m tests.simulator
# One more worker than cores, because some tests wait.
PARALLEL_PYTEST = $(PYTEST) -n $$(($(JOBS) + 1)) --dist worksteal
UNIT_TESTS = $(PARALLEL_PYTEST) tests/unit tests/fuzz
# tests/ci/suites.py lists the changes that can affect these.
PROTOCOL_TESTS := $(addprefix tests/unit/,engine placement simulation databases/promotion) tests/fuzz

SUITE ?=
PLACE ?=
PLACED = $(if $(PLACE),--place=$(PLACE))
JOBS ?= 2
SEEDS ?= 1000
FIRST ?=
HOURS ?= 0
SCENARIOS ?=
ROWS ?=
APPS ?=
APP ?= odoo
SIZE ?= small
RUNS ?= 0
BENCH ?=
RESULTS ?= build/bench.json
DATAGRAMS ?= 100000
DEMO ?=
KEEP ?=
KEEPS = $(filter-out 0,$(KEEP))
FUZZ ?=
FAULTS ?= 100
SEED ?= 1
DATABASE ?= postgresql
crm-soak: DATABASE = $(if $(filter synchronous,$(MODE)),crm,postgresql)
MODE ?= synchronous
SOAK ?=
ARCHITECTURE ?=
KEY ?=
OSV_URL ?= https://api.osv.dev/v1/query
# The Debian release of the installed nodes. The default is this machine's.
export RELEASE ?=

.PHONY: help environment demo demo-vip demo-lab demo-vip-lab demo-simulated check check-models format docs deb audit \
	release sign-release test-installation test test-slow test-simulator test-unit test-integration test-bench test-vagrant test-nightly sim mutants soak fuzz \
	fence-soak crm-soak app-soak bench bench-plots app-bench crm-bench users-bench database-bench web-bench balancer-bench clean

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-17s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

$(VENV): pyproject.toml constraints.txt
	@.ci/setup
	@touch $@ $(TEST_VENV)

$(TEST_VENV): pyproject.toml constraints.txt
	@.ci/setup --test
	@touch $@

$(COMPILED): $(VENV) tests/simulator/compiled.py $(shell find hamgr tests/simulator/hosts -name '*.py')
	@$(BIN)/python -m tests.simulator.compiled

demo: ## install a CRM, switch over its database, and cut its power; KEEP=1 then serves the CRM
demo-vip: ## show three quick failovers of a virtual IP address
demo demo-vip:
	@if reason=$$(.ci/setup --can-run-$(if $(filter demo,$@),nodes,lab)); then \
		$(MAKE) --no-print-directory $@-lab; \
	else \
		echo "The real demo cannot run here: $$reason."; \
		echo "To see it, run 'sudo make $@' on a Debian host or virtual machine."; \
		echo "Showing failovers of a virtual IP address in the simulator instead."; \
		$(MAKE) --no-print-directory demo-simulated; \
	fi

demo-lab:
	@.ci/setup --crm-demo $(if $(KEEPS),web)
	@exec build/demo/bin/python -m tests.integration.app.demo $(if $(KEEPS),--keep) $(DEMO) \
		> >(.ci/progress)

demo-vip-lab:
	@.ci/setup --lab
	@.ci/setup --demo
	@build/demo/bin/python -m tests.lab demo --json build/demo.json

demo-simulated:
	@.ci/setup --simulator
	@build/simulator/bin/python -m tests.lab demo --simulated

environment: $(VENV) ## create .venv with all development tools

check: $(VENV) ## check formatting, lint, types, import layers, the manual and the tests' markers
	@$(BIN)/ruff format --check hamgr tests docs packaging
	@$(BIN)/ruff check hamgr tests docs packaging
	@$(BIN)/python -m tests.ci.style hamgr
	@$(BIN)/mypy
	@$(BIN)/lint-imports --no-logo
	@$(BIN)/mkdocs build --strict --quiet
	@$(BIN)/pytest --collect-only -qqq --check-guarantees

check-models: PLACE = ci
check-models: $(VENV) ## check the small models of the safety rules with Spin; PLACE= checks all
	@.ci/setup --models
	@$(PYTEST) $(PLACED) tests/models

format: $(VENV) ## format the code and sort its imports
	@$(BIN)/ruff check --select I --fix-only --quiet hamgr tests docs packaging
	@$(BIN)/ruff format hamgr tests docs packaging

docs: $(VENV) ## regenerate the reference pages and build the manual in build/site
	@$(BIN)/python docs/generate_cli.py
	@$(BIN)/python docs/generate_configuration.py
	@$(BIN)/python docs/generate_monitoring.py
	@$(BIN)/python docs/generate_troubleshooting.py
	@$(BIN)/mkdocs build --strict --quiet

deb: $(VENV) ## build the Debian package in build/; ARCHITECTURE=arm64 builds in build/arm64
	@$(if $(ARCHITECTURE),.ci/setup --release)
	@$(BIN)/python packaging/build_deb.py $(if $(ARCHITECTURE),--architecture=$(ARCHITECTURE) --output=build/$(ARCHITECTURE))

release: $(VENV) ## build the packages, a repository signed with KEY=fingerprint, and the manual in build/release
	@.ci/setup --release
	@$(BIN)/python packaging/release.py --key="$(KEY)"

sign-release: ## sign the result of `make release KEY=none` with the key in HAMGR_SIGNING_KEY
	@python3 packaging/signing.py build/release

test-installation: ## install the package from build/ on this machine, which must be disposable
	@packaging/check_installation.sh build/hamgr_*.deb

audit: ## look up known vulnerabilities of the pinned libraries at OSV_URL
	@.ci/setup --audit
	@build/audit/bin/python packaging/audit.py $(OSV_URL)

test: $(TEST_VENV) ## run the unit tests and a simulator sample
	@$(UNIT_TESTS) --place=quick
	@$(SIMULATE) --seeds 10 --jobs $(JOBS)

test-slow: $(TEST_VENV) ## run the slower unit tests, except those of test-simulator
	@$(PARALLEL_PYTEST) --place=ci $(addprefix --ignore=,$(PROTOCOL_TESTS)) tests/unit

test-simulator: $(TEST_VENV) ## run the slower tests of the protocols, and 50 new seeds
	@$(PARALLEL_PYTEST) --place=ci $(PROTOCOL_TESTS)
	@$(SIMULATE) --fresh --seeds 50 --jobs $(JOBS)

test-unit: $(VENV) ## run the unit tests of all places
	@.ci/setup --unit
	@$(UNIT_TESTS)

test-integration: ## run the integration suites in SUITE="lab backup", or only their PLACE=affected (needs root)
	@$(if $(SUITE),,$(error name suites of tests/integration, as in: make $@ SUITE=acceptance))
	@.ci/setup --suites $(SUITE)
	@$(MAKE) --no-print-directory --silent $(VENV)
	@$(PYTEST) $(PLACED) $(addprefix tests/integration/,$(SUITE))

test-bench: $(VENV) ## test the benchmarks themselves (needs root)
	@.ci/setup --suites bench
	@$(PYTEST) tests/bench

test-vagrant: $(VENV) ## boot the Vagrant lab under emulation and fail it over (needs root)
	@.ci/setup --suites vagrant-up
	@$(BIN)/python -m tests.integration.vagrant

test-nightly: $(VENV) ## run everything, or SUITE="seeds lab"; continues from build/nightly.json (needs root)
	@$(BIN)/python -m tests.ci.nightly $(SUITE)

sim: $(COMPILED) ## simulate SEEDS=1000 new clusters under random faults, or those from FIRST=seed
	@$(SIMULATE_COMPILED) $(if $(FIRST),--first $(FIRST),--fresh) --seeds $(SEEDS) --jobs $(JOBS)

mutants: $(VENV) ## check that the simulator detects each deliberate bug
	@$(PYTEST) -n $(JOBS) --dist worksteal tests/unit/simulation/test_mutants.py

soak: $(COMPILED) ## simulate new seeds for HOURS=n (0: no limit); progress is in build/soak.json
	@$(SIMULATE_COMPILED) soak --jobs $(JOBS) --hours $(HOURS) --seconds 16

fuzz: $(VENV) ## fuzz heartbeats with DATAGRAMS=100000; FUZZ="--target engine", messages or records
	@$(BIN)/python -m tests.fuzz --datagrams $(DATAGRAMS) $(FUZZ)

fence-soak: $(VENV) ## inject FAULTS=100 random faults into a lab with fencing (needs root)
	@.ci/setup --suites fencing
	@$(BIN)/python -m tests.integration.fencing.fence_soak --faults $(FAULTS) --seed $(SEED)

crm-soak: $(VENV) ## inject FAULTS=100 random faults into the CRM example, or DATABASE=mysql (needs root)
	@.ci/setup --suites $(DATABASE:crm=drills)
	@$(BIN)/python -m tests.soak --database $(DATABASE) --mode $(MODE) --faults $(FAULTS) --seed $(SEED) $(SOAK)

app-soak: $(VENV) ## inject FAULTS=100 random faults into APP=odoo with 20 users and backups (needs root)
	@.ci/setup --suites app-bench
	@$(BIN)/python -m tests.soak.application --app $(APP) --size $(SIZE) --faults $(FAULTS) --seed $(SEED) $(SOAK)

bench: $(VENV) ## compare with Keepalived and Pacemaker; SCENARIOS=node_crash RUNS=5 for a part (needs root)
	@.ci/setup --suites bench
	@$(BIN)/python -m tests.bench --scenarios "$(SCENARIOS)" --runs $(RUNS) $(BENCH)

bench-plots: $(VENV) ## redraw the plots in docs/images from RESULTS=build/bench.json
	@$(BIN)/python -m tests.bench.plots $(RESULTS)

app-bench: $(VENV) ## compare applications with one plain server; APPS=odoo ROWS=latency SIZE=real (needs root)
	@.ci/setup --suites app-bench
	@$(BIN)/python -m tests.bench.app --apps "$(APPS)" --rows "$(ROWS)" --size $(SIZE) $(BENCH)

crm-bench: $(VENV) ## compare with Patroni; ROWS=switchover RUNS=3 for a part (needs root)
	@.ci/setup --suites postgresql install
	@$(BIN)/python -m tests.bench.crm --rows "$(ROWS)" --runs $(RUNS) $(BENCH)

users-bench: $(VENV) ## count the CRM's failed requests; ROWS=vip RUNS=3 for a part (needs root)
	@.ci/setup --suites crm
	@$(BIN)/python -m tests.bench.crm.failed_requests --rows "$(ROWS)" --runs $(RUNS) $(BENCH)

web-bench: $(VENV) ## compare the role endpoints with Patroni's; RUNS=3 (needs root)
	@.ci/setup --suites postgresql bench
	@$(BIN)/python -m tests.bench.roles --runs $(RUNS) $(BENCH)

database-bench: $(VENV) ## time the failover of DATABASE=mariadb, mysql or mongodb; RUNS=5 (needs root)
	@.ci/setup --suites $(DATABASE)
	@$(BIN)/python -m tests.bench.$(if $(filter mariadb,$(DATABASE)),galera,following $(DATABASE)) --runs $(RUNS) $(BENCH)

balancer-bench: $(VENV) ## measure the load balancer drivers in RUNS=3 runs (needs root)
	@.ci/setup --suites balancers bench
	@$(BIN)/python -m tests.bench.balancers --runs $(RUNS) $(BENCH)

clean: ## remove everything that was built, including .venv
	rm -rf .venv build *.egg-info .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
