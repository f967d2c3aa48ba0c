# What a newcomer types: `make demo`, `make test`. `make deps` first on a fresh Debian 12.
#
# Everything cargo makes goes to CARGO_TARGET_DIR (default: target).

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := build

TRIPLE := x86_64-unknown-linux-gnu
TARGET := $(abspath $(or $(CARGO_TARGET_DIR),target))
RELEASE := $(TARGET)/$(TRIPLE)/release/skep
CARGO ?= cargo
# The programs of the tests crate drive the binary that people get, never a debug one.
export SKEP_BIN ?= $(RELEASE)
# Tests wait more than they compute: for each other's programs, for elections, for the kernel.
export RUST_TEST_THREADS ?= $(shell echo $$((2 * $$(nproc))))
# Nothing is unwound where a panic aborts: the tables for it would be an eighth of the file.
BUILD := $(CARGO) build --locked --release --config 'target.$(TRIPLE).rustflags=["-C", "force-unwind-tables=no"]'
# Lints, documentation and tests are one compilation. The whole workspace is named each time, whichever of its tests are run:
# cargo compiles the dependencies once more for each other set of their features.
TEST := RUSTC_WORKSPACE_WRAPPER="$(CURDIR)/.ci/rustc" $(CARGO) test --locked --workspace
# Where Debian keeps nft, ipvsadm and mkfs.ext4; a plain `su` leaves it out.
export PATH := $(PATH):/usr/sbin:/sbin

.PHONY: help deps deps-bench build man demo sim sim-managers test test-vm fuzz check bench order apparmor-profile clean

help: ## this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

deps: ## install what build, demo and tests need: packages of Debian, and clients of docker from PyPI, npm and conda-forge
	@.ci/deps

deps-bench: deps ## install what the benchmark compares with
	@.ci/deps bench

build: ## the static release binary
	@.ci/timed "release binary" $(BUILD) -p skep-cli
	@ls -l "$(RELEASE)"

man: build ## a manual page for each command, in target/man
	"$(RELEASE)" man "$(TARGET)/man"

demo: deps build ## three nodes, a registry and the tutorial, on this machine
	$(CARGO) build --locked -p skep-tests --bin skep-demo
	"$(TARGET)/$(TRIPLE)/debug/skep-demo"

SIM := $(CARGO) run --locked --profile sim -p skep-cluster --features sim --example
sim: ## what a swarm costs as it grows; another lives through seeded faults: make sim NODES=50 TASKS=1000 SEED=1
	$(SIM) growth
	$(SIM) sim -- $(or $(NODES),50) $(or $(TASKS),1000) $(or $(SEED),1)

sim-managers: ## managers agree through power cuts, partitions and failing disks, in virtual time: make sim-managers SEED=1 SEEDS=1000
	$(SIM) managers -- $(or $(SEED),1) $(or $(SEEDS),1)

test: deps build compiled ## every test, then those that a kernel may change again in a virtual machine
	@.ci/timed "tests" .ci/beside '$(TEST) --no-fail-fast' '$(TEST) --test front_door'
	@$(MAKE) --no-print-directory vm-run

test-vm: deps build compiled vm-run ## the tests that a kernel may change, under Debian's cloud kernel: IPVS, cgroup v2

.PHONY: compiled vm-run
compiled:
	@.ci/timed "lints, documentation and tests, compiled" bash -c '$(TEST) --no-run && $(TEST) --no-run --test front_door --test missing_modules'

vm-run:
	@.ci/timed "virtual machine" env RUSTC_WORKSPACE_WRAPPER="$(CURDIR)/.ci/rustc" "$(TARGET)/$(TRIPLE)/debug/skep-vm"

fuzz: ## hostile messages, documents and archives for what reads them, as in the tests but many more: make fuzz CASES=1000000
	PROPTEST_CASES=$(or $(CASES),100000) $(TEST) --lib -- hostile no_archive no_bytes

check: ## format, lints, documentation, licences; changes nothing
	$(CARGO) fmt --all --check
	@$(MAKE) --no-print-directory compiled
	@if $(CARGO) deny --version >/dev/null 2>&1; then $(CARGO) deny check; \
	else echo "cargo-deny is not installed here: the licences are looked at by a test of the tests crate only"; fi

bench: build ## against docker, podman, crun and runc, and what is promised; a part, soon: make bench ROUNDS=3 ONLY=containers; or images (MIB=1200: larger ones), peers, stacks, swarm, writes, failures, changes (of the data plane), traffic, churn, api
	$(CARGO) build --locked -p skep-tests --bin skep-bench
	$(BUILD) -p skep-cli -p skep-engine --example writes
	@# Apart: the tests of net want another tokio, with which all else would be compiled again.
	$(BUILD) -p skep-net --example changes
	@# As users have it: more of a file is in memory as long as it is where the linker has written it.
	install -D "$(SKEP_BIN)" "$(TARGET)/bench/skep"
	install -D -t "$(TARGET)/bench/examples" "$(dir $(RELEASE))examples/"{writes,changes}
	SKEP_BIN="$(TARGET)/bench/skep" $(if $(ROUNDS),SKEP_BENCH_ROUNDS=$(ROUNDS)) $(if $(MIB),SKEP_BENCH_MIB=$(MIB)) \
		"$(TARGET)/$(TRIPLE)/debug/skep-bench" $(ONLY)

order: deps ## find out anew which functions are used together, for the linker to lay them side by side: before a release
	$(CARGO) build --locked -p skep-tests --bin skep-order
	SKEP_LINK_MAP="$(RELEASE).map" $(BUILD) -p skep-cli
	SKEP_BIN="$(RELEASE)" "$(TARGET)/$(TRIPLE)/debug/skep-order" "$(RELEASE).map" cli/hot.txt
	@$(MAKE) --no-print-directory build

apparmor-profile: ## compile the profile of containers anew, with Debian's package apparmor
	apparmor_parser --skip-cache --skip-kernel-load --kernel-features /etc/apparmor.d/abi/kernel-5.4-vanilla --ofile runtime/src/kernel/lsm/docker-default.bin runtime/src/kernel/lsm/docker-default

clean: ## remove what cargo made
	$(CARGO) clean
