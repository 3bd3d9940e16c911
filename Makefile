# Everything here works on a fresh Debian or Ubuntu machine: missing system packages are installed first.
#
#   make run    a local three-node cluster, ready for redis-cli
#   make test   everything CI runs
#
# The target directory may be kept outside the checkout: set CARGO_TARGET_DIR.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

TARGET := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
GYRE := $(abspath $(TARGET)/release/gyre)
STATIC := $(abspath $(TARGET)/static/gyre)
# What needs no RocksDB.
PURE := -p gyre-protocol -p gyre-storage -p gyre-collections -p gyre-cluster
# A simulation draws the number of nodes from its seed unless it is given one.
SIMULATED_NODES := $(NODES)
NODES ?= 3
PORT ?= 6379
SEEDS ?= 1000
FUZZ_SECONDS ?= 3600
# Through how many of three nodes each client goes.
ENTRIES ?= 1
# The last release. `make upgrade` needs one with the same formats, so it applies again from 2.0.0 on.
RELEASED ?= 1.0.0

# RocksDB is compiled in a package graph of its own (see scripts/rocksdb/Cargo.toml); everything else links it.
WITH_ROCKSDB = ROCKSDB_LIB_DIR="$$(scripts/rocksdb.sh)"; export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1;
# Tests with real processes run the program that users run.
BLACKBOX = $(WITH_ROCKSDB) GYRE_BINARY="$(GYRE)" cargo test --workspace

.PHONY: help deps build run test quick nightly check lint lint-pure unit simulate fuzz blackbox faults compat monitoring upgrade redis-suite jobs jobs-long commands bench static package package-check clean

help: ## what there is to make
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 12

deps: ## install missing system packages
	@scripts/install-deps.sh

build: deps ## build the server (about a quarter of an hour the first time)
	$(WITH_ROCKSDB) cargo build --release

run: build ## start a local three-node cluster (NODES=3 PORT=6379); Ctrl-C stops it
	$(GYRE) dev --nodes $(NODES) --port $(PORT)

test: check blackbox compat ## everything CI runs

quick: deps lint-pure ## a minute and a half: format, lints and tests of the pure crates, a hundred simulated clusters
	cargo test -q $(PURE)
	cargo run -q -p gyre-simulation --bin simulate -- --seeds 100

nightly: ENTRIES = 3
nightly: test monitoring package-check ## what takes too long for every change: all deliberate bugs, purging at length, long storms
	$(WITH_ROCKSDB) cargo test --workspace --test seeds --test mutations --test transition --test commit -- --ignored
	$(BLACKBOX) --test blackbox --test faults -- --ignored --test-threads 1
	python3 compat/differential.py --binary $(GYRE) --seed new --rounds 5000
	python3 compat/hostile.py --binary $(GYRE) --long
	tests/models/rmw.py
	tests/mutants.py
	fuzz/run.sh 30

check: deps lint unit ## what every commit must pass: format, lints, unit and property tests, benchmarks that run

# What needs no RocksDB is built without it, too.
lint-pure:
	cargo fmt --all --check
	cargo clippy $(PURE) -p gyre-simulation --all-targets -- -D warnings

lint: lint-pure
	$(WITH_ROCKSDB) cargo clippy --workspace --all-targets -- -D warnings
	$(WITH_ROCKSDB) cargo clippy --workspace --test blackbox --test faults -- -D warnings

unit:
	$(WITH_ROCKSDB) cargo test --workspace
	$(WITH_ROCKSDB) cargo test --workspace --bench parse

simulate: ## a whole cluster under virtual time, seed after seed (SEEDS=1000 FROM=0 NODES=5 HOURS=4; see docs/simulation.md)
	cargo run --profile simulation -p gyre-simulation --bin simulate -- --seeds $(SEEDS) $(if $(FROM),--from $(FROM)) \
		$(if $(SIMULATED_NODES),--nodes $(SIMULATED_NODES)) $(if $(HOURS),--hours $(HOURS))

fuzz: deps ## any bytes to all that reads them, any command to a cluster; an hour each (FUZZ_SECONDS=3600 ONLY="request commands")
	$(if $(filter-out commands,$(or $(ONLY),all)),fuzz/run.sh $(FUZZ_SECONDS) $(filter-out commands,$(ONLY)))
ifneq ($(filter commands,$(or $(ONLY),commands)),)
	$(WITH_ROCKSDB) cargo build
	python3 compat/fuzz_commands.py --binary $(TARGET)/debug/gyre --seed new --seconds $(FUZZ_SECONDS)
endif

blackbox: build ## real processes: outages, crashes, faults, hostile bytes; the tour; does the benchmark run
	$(BLACKBOX) --test blackbox
	$(BLACKBOX) --test faults -- --test-threads 1
	python3 compat/tour.py --binary $(GYRE)
	python3 compat/operations.py --binary $(GYRE)
	python3 compat/hostile.py --binary $(GYRE)
	python3 compat/fuzz_commands.py --binary $(GYRE)
	python3 benches/side_by_side.py --binary $(GYRE) --quick --only set,get --pipelines 16 --out $(TARGET)/bench-quick
	python3 benches/frameworks.py --binary $(GYRE) --quick

faults: build ## every fault scenario, the long ones too, with its table (network faults need root)
	$(BLACKBOX) --test faults -- --include-ignored --test-threads 1

compat: build ## the same replies as redis-server; existing Redis clients against a three-node cluster
	python3 compat/differential.py --binary $(GYRE)
	for server in $$(scripts/newer-references.sh); do \
		python3 compat/differential.py --binary $(GYRE) --redis $$server || exit 1; done
	python3 compat/dumps.py --binary $(GYRE) --redis redis-server $$(scripts/newer-references.sh | sed 's/^/--redis /')
	python3 compat/suite.py --binary $(GYRE) --quick
	python3 compat/run.py --binary $(GYRE) --entries $(ENTRIES)
	python3 compat/rebalancing.py --binary $(GYRE)
	python3 compat/client_cache.py --binary $(GYRE)
	python3 compat/tls.py --binary $(GYRE)
	python3 compat/rotation.py --binary $(GYRE)
	python3 compat/web.py --binary $(GYRE)

monitoring: build ## the page in Chromium, `gyre top` in a terminal, contrib/ with promtool and Prometheus
	scripts/install-deps.sh chromium:chromium promtool:prometheus
	python3 compat/monitoring.py --binary $(GYRE)

upgrade: build ## from the last release to this build, node after node, under load (RELEASED=version for another)
	old="$$(scripts/released.sh $(RELEASED))"; python3 compat/upgrade.py --old "$$old" --binary $(GYRE)

redis-suite: build ## all of Redis's own tests that Gyre is asked, against a three-node cluster (see docs/redis-suite.md)
	python3 compat/suite.py --binary $(GYRE)

jobs: build ## real frameworks (Celery, BullMQ, Socket.IO, …) do their jobs with three nodes, each exactly once
	python3 compat/jobs.py --binary $(GYRE)

jobs-long: build ## the same with 10,000 jobs each, then while nodes are killed
	python3 compat/jobs.py --binary $(GYRE) --jobs 10000
	python3 compat/jobs.py --binary $(GYRE) --jobs 10000 --kill

commands: build ## write docs/compatibility.md: which commands of Redis there are
	python3 compat/commands.py --binary $(GYRE)

bench: build ## side by side with redis-server and Valkey: tables, JSON and a plot
	python3 benches/side_by_side.py --binary $(GYRE)
	python3 benches/frameworks.py --binary $(GYRE)
	python3 benches/tails.py --binary $(GYRE)

static: build ## the server once more, needing no libraries, in target/static
	$(WITH_ROCKSDB) packaging/static.sh $(STATIC)

package: static ## a .deb, a tarball, and what a container image is built from, in target/package
	packaging/build.sh $(GYRE) $(STATIC) $(TARGET)/package

package-check: static ## install, upgrade and remove them in a Debian that is thrown away (needs root)
	packaging/check.sh $(GYRE) $(STATIC) $(TARGET)/package-check

clean:
	cargo clean
