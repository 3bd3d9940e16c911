# These targets work on a fresh Debian or Ubuntu machine, because missing system packages are installed first.
#
#   make run    start a local three-node cluster, ready for redis-cli
#   make test   run the tests that CI runs
#
# To keep Cargo's build output outside the checkout, set CARGO_TARGET_DIR.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

TARGET := $(if $(CARGO_TARGET_DIR),$(CARGO_TARGET_DIR),target)
GYRE := $(abspath $(TARGET)/release/gyre)
STATIC := $(abspath $(TARGET)/static/gyre)
# The pure crates: those that can be built and tested without RocksDB.
PURE := -p gyre-protocol -p gyre-storage -p gyre-commands -p gyre-cluster -p gyre-executor
# The value that the user has given NODES, if any. It is saved here, before NODES gets its default below. If
# the user has not set NODES, each simulated cluster derives its number of nodes from its random seed.
SIMULATED_NODES := $(NODES)
NODES ?= 3
PORT ?= 6379
# The number of random seeds, and thus of simulated clusters, that `make simulate` runs.
SEEDS ?= 1000
FUZZ_SECONDS ?= 3600
# The number of entry nodes (1 to 3): `make nightly-compat` tests each Redis client library this many times,
# and connects it to a different node of the three-node cluster each time.
ENTRIES ?= 3
# The fault scenarios that `make blackbox` runs, as test name filters: one for each kind of fault, and the
# history checker. `make faults` runs them all.
FAULTS = bit_rot::a_single_node clocks:: disk::deleting_keys frozen::a_frozen_node history::append history::bank \
	history::counter datacenters despite_crashes_and_partitions when_nodes_are_killed_in_a_loop
# The latest release. `make upgrade` tests an upgrade from that release to this build, so the two must have
# the same data and network formats. The formats have changed since version 1.0.0, so `make upgrade` will not
# work until 2.0.0 has been released.
RELEASED ?= 1.0.0
# Options of the differential test that make commands take other execution paths.
DIFFERENTIAL_VARIANTS = "--tracking" "--notifications KEAn" "--tracking --notifications KEAn" "--notifications Ex" \
	"--row-cache-size 4kb" "--row-cache-size 4kb --nodes 3"
REDIS = redis-server=8.8.0
# A shell condition. Debian does not package Node.js 26, so `make deps` cannot install it.
HAS_NODE = [ "$$(node --print 'parseInt(process.versions.node)' 2>/dev/null || echo 0)" -ge 26 ]
# The differential test against Redis and Valkey. The arguments are the seed, and the rounds of the main run and of each variant.
DIFFERENTIAL = for redis in $$(scripts/newer-references.sh $(REDIS)); do \
	valkey=$$(scripts/newer-references.sh valkey-server=9.1.0); \
	for variant in "--rounds $(2)" $(DIFFERENTIAL_VARIANTS) "--redis $$valkey --arbiter $$redis" "--redis $$valkey --cases compat/differential-valkey.txt"; do \
		python3 compat/differential.py --binary $(GYRE) --redis $$redis --seed $(1) --rounds $(3) $$variant; done; done

# RocksDB is compiled separately from the workspace (see scripts/rocksdb/Cargo.toml). This command prefix
# builds RocksDB if necessary, and tells Cargo to link the resulting library.
WITH_ROCKSDB = ROCKSDB_LIB_DIR="$$(scripts/rocksdb.sh)"; export ROCKSDB_LIB_DIR ROCKSDB_STATIC=1;
# Tests that start real server processes use the release binary, as users do.
BLACKBOX = $(WITH_ROCKSDB) GYRE_BINARY="$(GYRE)" cargo test --workspace

.PHONY: help deps build run test quick nightly nightly-simulation nightly-blackbox nightly-compat nightly-mutants nightly-fuzz soak check lint lint-pure unit simulate fuzz blackbox faults compat monitoring upgrade redis-suite jobs jobs-long commands bench static package package-check clean

help: ## list the targets
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 20

deps: ## install missing system packages
	@scripts/install-deps.sh

build: deps ## build the server (about a quarter of an hour the first time)
	$(WITH_ROCKSDB) cargo build --release

run: build ## start a local three-node cluster (NODES=3 PORT=6379); Ctrl-C stops it
	$(GYRE) dev --nodes $(NODES) --port $(PORT)

# `check` and `compat` run side by side, because the release build ends on one core and the compatibility tests mostly
# wait. Both need RocksDB, so it is compiled first. The black-box tests have timeouts, and get the machine to themselves.
test: deps ## run the suite that guards a change, as CI does: at least one test of every kind
	scripts/rocksdb.sh
	echo check compat | xargs --max-args 1 --max-procs 2 $(MAKE)
	$(MAKE) blackbox
	@$(HAS_NODE) || echo "Node.js 26 is not installed, so the tests with JavaScript clients were skipped."
	@command -v micromamba >/dev/null || echo "micromamba is not installed, so the tests with Redis 8.8, Valkey, S3, Helm and cargo-deny were skipped."

quick: deps lint-pure ## check formatting, run the lints and tests that do not need RocksDB, and simulate 100 clusters (about 90 seconds)
	cargo test -q $(PURE)
	cargo run -q -p gyre-simulation --bin simulate -- --seeds 100

nightly: test nightly-simulation nightly-blackbox faults nightly-compat nightly-mutants nightly-fuzz soak monitoring package-check ## run `make test` and all slow checks; each of its parts can run alone

nightly-simulation: deps ## run the long simulations and model checks, and the planted bugs that take longest to catch
	$(WITH_ROCKSDB) cargo test --workspace --test seeds --test planted_bugs --test transition --test commit -- --ignored
	tests/models/rmw.py

nightly-blackbox: build ## run the black-box tests that take minutes, and a short side-by-side benchmark
	$(BLACKBOX) --test blackbox -- --ignored --test-threads 1
	python3 compat/hostile.py --binary $(GYRE) --long
	python3 benches/side_by_side.py --binary $(GYRE) --quick --only set,get --pipelines 16 --out $(TARGET)/bench-quick

nightly-compat: build ## test every client library through every node and during rebalancing; compare with newer Redis and Valkey
	python3 compat/run.py --binary $(GYRE) --entries $(ENTRIES)
	python3 compat/rebalancing.py --binary $(GYRE)
	$(call DIFFERENTIAL,new,5000,1500)

nightly-mutants: deps ## check that the unit tests catch bugs that are planted in the source code
	tests/mutants.py

nightly-fuzz: deps ## fuzz each parser and decoder for 30 seconds
	fuzz/run.sh 30

soak: build ## run five nodes for an hour under applications and faults, and plot their resource usage (needs root)
	scripts/install-deps.sh nft:nftables ip:iproute2
	python3 compat/soak.py --binary $(GYRE) --plot $(TARGET)/soak.svg

check: deps lint unit ## run the checks that every commit must pass: formatting, lints, unit and property tests, and a benchmark smoke test

# Lints the pure crates and the simulation on their own, which also checks that they build without RocksDB.
lint-pure:
	cargo fmt --all --check
	tests/mutants.py --check
	cargo clippy $(PURE) -p gyre-simulation --all-targets -- -D warnings

lint: lint-pure
	$(WITH_ROCKSDB) cargo clippy --workspace --all-targets -- -D warnings
	$(WITH_ROCKSDB) cargo clippy --workspace --test blackbox --test faults -- -D warnings
	$(WITH_ROCKSDB) RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps
	for deny in $$(scripts/newer-references.sh cargo-deny=0.19.0); do $$deny --workspace check licenses bans; done

unit:
	$(WITH_ROCKSDB) cargo test --workspace
	$(WITH_ROCKSDB) cargo test --workspace --bench parse

simulate: ## simulate a whole cluster in virtual time, once for each of SEEDS random seeds, starting at FROM (for example SEEDS=1000 FROM=0 NODES=5 HOURS=4; see docs/simulation.md)
	cargo run --profile simulation -p gyre-simulation --bin simulate -- --seeds $(SEEDS) $(if $(FROM),--from $(FROM)) \
		$(if $(SIMULATED_NODES),--nodes $(SIMULATED_NODES)) $(if $(HOURS),--hours $(HOURS))

fuzz: deps ## fuzz each parser and decoder, and a running cluster with random commands, for an hour each (FUZZ_SECONDS=3600); ONLY selects fuzz targets, as in ONLY="request commands"
	$(if $(filter-out commands,$(or $(ONLY),all)),fuzz/run.sh $(FUZZ_SECONDS) $(filter-out commands,$(ONLY)))
ifneq ($(filter commands,$(or $(ONLY),commands)),)
	$(WITH_ROCKSDB) cargo build
	python3 compat/fuzz_commands.py --binary $(TARGET)/debug/gyre --seed new --seconds $(FUZZ_SECONDS)
endif

blackbox: build ## expose real server processes to outages, crashes and malicious input; smoke-test the demo, the operations guide and the benchmarks
	$(BLACKBOX) --test blackbox
	$(BLACKBOX) --test faults -- --test-threads 1 $(FAULTS)
	python3 compat/tour.py --binary $(GYRE)
	python3 compat/operations.py --binary $(GYRE)
	python3 compat/hostile.py --binary $(GYRE)
	python3 compat/fuzz_commands.py --binary $(GYRE)
	python3 benches/frameworks.py --binary $(GYRE) --quick
	python3 benches/applications.py --binary $(GYRE) --quick --systems redis,three --pipelines 16 --plot $(TARGET)/applications-quick.svg

faults: build ## run every fault scenario, including the long ones, and print the results (network faults need root)
	$(BLACKBOX) --test faults -- --include-ignored --test-threads 1

compat: build ## compare Gyre's replies with those of redis-server, and test existing Redis clients against a three-node cluster
	$(call DIFFERENTIAL,1,225,30)
	for redis in $$(scripts/newer-references.sh $(REDIS)); do \
		python3 compat/key_events.py --binary $(GYRE) --redis $$redis; \
		python3 compat/key_events.py --binary $(GYRE) --redis $$redis --nodes 5 --rounds 60; done
	python3 compat/dumps.py --binary $(GYRE) --redis redis-server $$(scripts/newer-references.sh | sed 's/^/--redis /')
	python3 compat/migration.py --binary $(GYRE) --redis redis-server $$(scripts/newer-references.sh)
	for weed in $$(scripts/newer-references.sh seaweedfs=4.18:weed); do \
		python3 compat/object_storage.py --binary $(GYRE) --weed $$weed; done
	for helm in $$(scripts/newer-references.sh kubernetes-helm=4.2.0:helm); do \
		python3 compat/helm.py --binary $(GYRE) --helm $$helm; done
	python3 compat/suite.py --binary $(GYRE) --quick
	python3 compat/run.py --binary $(GYRE) --entries 1 --quick --client redis-cli --client redis-py
	if $(HAS_NODE); then \
		python3 compat/run.py --binary $(GYRE) --entries 1 --quick --client ioredis; \
		python3 compat/sentinel.py --binary $(GYRE); \
		python3 compat/client_cache.py --binary $(GYRE); fi
	python3 compat/tls.py --binary $(GYRE)
	python3 compat/rotation.py --binary $(GYRE)
	python3 compat/web.py --binary $(GYRE)

monitoring: build ## test the web UI in Chromium, `gyre top` in a terminal, and the files in contrib/ with promtool and Prometheus
	scripts/install-deps.sh chromium:chromium promtool:prometheus
	python3 compat/monitoring.py --binary $(GYRE)

upgrade: build ## test a rolling upgrade under load from the last release to this build (RELEASED=version selects another release)
	old="$$(scripts/released.sh $(RELEASED))"; python3 compat/upgrade.py --old "$$old" --binary $(GYRE)

redis-suite: build ## run all applicable tests of Redis's own test suite against a three-node cluster (see docs/redis-suite.md)
	python3 compat/suite.py --binary $(GYRE)

jobs: build ## run real frameworks (Celery, BullMQ, Socket.IO, …) on three nodes, and check that each job runs exactly once
	python3 compat/jobs.py --binary $(GYRE)

jobs-long: build ## like `make jobs`, with 10,000 jobs per framework: first without faults, then while nodes are killed
	python3 compat/jobs.py --binary $(GYRE) --jobs 10000
	python3 compat/jobs.py --binary $(GYRE) --jobs 10000 --kill

commands: build ## generate docs/compatibility.md, which lists the Redis commands that Gyre supports
	python3 compat/commands.py --binary $(GYRE)

bench: build ## compare Gyre's performance with that of redis-server and Valkey, and produce tables, JSON and a chart
	python3 benches/side_by_side.py --binary $(GYRE)
	python3 benches/applications.py --binary $(GYRE) --plot $(TARGET)/applications.svg
	python3 benches/frameworks.py --binary $(GYRE)
	python3 benches/tails.py --binary $(GYRE)
	python3 benches/datacenters.py --binary $(GYRE)

static: build ## build a statically linked server in target/static
	$(WITH_ROCKSDB) packaging/static.sh $(STATIC)

package: static ## build a .deb, a tarball and the build context of a container image in target/package
	packaging/build.sh $(GYRE) $(STATIC) $(TARGET)/package

package-check: static ## install, upgrade and remove the packages in a disposable Debian container (needs root)
	packaging/check.sh $(GYRE) $(STATIC) $(TARGET)/package-check

clean:
	cargo clean
