# `make demo` and `make test` need only Rust and root on Debian 12. tests/setup/system.sh provides the rest, and says how.

TARGET := $(or $(CARGO_TARGET_DIR),target)
export PATH := $(PATH):$(abspath $(TARGET))/servers/usr/bin
PROGRAMS := containerd-nydus-grpc nydus-overlayfs nydusd nydusctl nydus-image nydusify nydus-p2p shoal-node
# Packages are for this machine, or for ARCHITECTURES="amd64 arm64". The programs for this one are always built: they write the man pages.
MACHINE := $(shell uname -m)
PACKAGED := $(subst amd64,x86_64,$(subst arm64,aarch64,$(or $(ARCHITECTURES),$(MACHINE))))
PORTABLE := $(PACKAGED:%=$(TARGET)/%-unknown-linux-gnu/release)
deb dist image release publish: export NATIVE := $(abspath $(TARGET))/$(MACHINE)-unknown-linux-gnu/release
VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
# The last release. Its nodes can be upgraded and rolled back.
RELEASED := 7f4609d9
DEMONSTRATED := containerd-nydus-grpc nydusd nydusctl nydus-image nydusify nydus-p2p shoal-node shoal-demo

.PHONY: help setup clients helm build portable deb dist image release publish tag demo quick test test-runner test-k8s test-vm test-all test-table hunt soak bench check check-code check-spelling clean

help:
	@echo 'make demo      convert a real image, run it lazily, and compare six kinds of start; CROWD=1 adds an update and a cluster'
	@echo 'make quick     lints and tests of the crates that differ from the last commit, or from SINCE=COMMIT'
	@echo 'make test      lints, the tests of single programs, and a journey for each feature (installs what they need)'
	@echo 'make test-k8s  the Helm chart on a real Kubernetes in namespaces; SCENES="install upgrade" selects'
	@echo 'make test-vm   the packages on stock kernels and on arm64, in emulated machines; MACHINES="6.1 arm64" selects'
	@echo 'make test-all  all tests, in stages; continues where it was stopped. STAGES="quiet life" selects, and `make test-table` shows the results'
	@echo 'make hunt      repeat the tests of `make test`, of STAGE=NAME or of FILTER=TEXT beside busy threads, and count the failures'
	@echo 'make soak      the tests that need hours: large images, fuzzing, two hours of faults; a summary at the end (five hours)'
	@echo 'make bench     what a user waits for and pays, beside plain containerd, as ratios (hours; ONLY=PART selects)'
	@echo 'make check     format, lints, documents, licenses, and each crate alone'
	@echo 'make build     release binaries in $(TARGET)/release'
	@echo 'make deb       Debian package in $(TARGET)/dist'
	@echo 'make dist      tarball with an install script, for glibc 2.31 or newer, in $(TARGET)/dist'
	@echo 'make image     container image for the Helm chart, in $(TARGET)/dist; IMAGE=REGISTRY/shoal:TAG pushes it'
	@echo 'make release   these three, the packaged chart, the change log and checksums, in $(TARGET)/dist/shoal-VERSION'
	@echo '               the last four take ARCHITECTURES="amd64 arm64"'
	@echo 'make publish   push the image and the chart of that folder, or of FOLDER=DIR, to REGISTRY=HOST/PATH'

setup:
	@tests/setup.sh

clients:
	@tests/setup.sh clients

helm:
	@tests/setup.sh helm
	@command -v helm >/dev/null || { echo 'setup: helm is not on PATH: install Helm 3.14 or newer (https://helm.sh)' >&2; exit 1; }

build:
	@tests/setup.sh build
	cargo build --release --locked $(PROGRAMS:%=--bin %)

portable:
	@tests/setup.sh packages
	for machine in $(sort $(MACHINE) $(PACKAGED)); do MACHINE=$$machine systemd/package/portable.sh $(PROGRAMS) || exit; done

deb: portable
	for programs in $(PORTABLE); do systemd/package/deb.sh $$programs $(TARGET)/dist || exit; done

dist: portable
	for programs in $(PORTABLE); do systemd/package/tarball.sh $$programs $(TARGET)/dist || exit; done

image: portable
	systemd/package/image.sh $(subst $() ,:,$(PORTABLE)) $(TARGET)/dist $(IMAGE)

release: tag helm portable
	systemd/package/release.sh $(subst $() ,:,$(PORTABLE)) $(TARGET)/dist

# Before the build, which takes long.
tag:
	@[ "$${TAG:-v$(VERSION)}" = v$(VERSION) ] || { echo "the tag is $$TAG, but Cargo.toml has the version $(VERSION)" >&2; exit 1; }

publish: helm
	@systemd/package/publish.sh "$${FOLDER:-$(TARGET)/dist/shoal-$(VERSION)}" "$$REGISTRY"

demo:
	@echo 'demo: the first build takes about 15 minutes on two cores. The demo itself then takes less than two.'
	@[ "$$(id -u)" = 0 ] || { echo 'demo: it mounts file systems and runs containers, so run it as root' >&2; exit 1; }
	@tests/setup.sh demo
	@[ -n "$$IMAGE" ] || tests/harness/image/python.sh $(TARGET)/demo/image/system.tar
	cargo build --profile demo --locked $(DEMONSTRATED:%=--bin %)
	@SHOAL_CONTAINERD=$${SHOAL_CONTAINERD:-$$(tests/setup.sh containerds 1.7)} $(TARGET)/demo/shoal-demo

CLIENTS := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/shoal-clients
quick test helm release publish check-code check-spelling: export PATH := $(PATH):$(CLIENTS)/helm/bin:$(CLIENTS)/checkers/bin

quick: clients
	cargo fmt --all -- --check
	tests/run.py --since $(or $(SINCE),HEAD)

# Clippy runs within the build: see tests/lint.sh.
test: clients
	cargo fmt --all -- --check
	tests/run.py --core
	@$(MAKE) --no-print-directory test-runner

test-runner:
	timeout 3600 python3 -m unittest discover --start-directory tests/runner --top-level-directory tests

# Scenes and variables: see the top of the script.
test-k8s: setup
	tests/k8s/run.sh $(SCENES)

test-vm:
	tests/vm/run.sh $(MACHINES)

# The list is in tests/runner/stages.py.
test-all: setup
	tests/all.py $(STAGES)

test-table:
	@tests/all.py --table

# The shell only splits FILTER into words.
hunt: clients
	set -f; tests/hunt.py $(STAGE:%=--stage=%) $(ROUNDS:%=--rounds=%) $(BUSY:%=--busy=%) $$FILTER

# Times and steps can be changed: see the top of the script.
soak: setup
	tests/soak.sh

bench: clients
	@tests/setup.sh bench
	cargo build --release --locked --workspace --bins
	$(TARGET)/release/shoal-bench

check: check-spelling check-code

# $(call with,PROGRAM,COMMAND)
with = @if command -v $(1) >/dev/null; then $(2); else echo 'skipped: make check needs $(1)'; fi

check-spelling:
	$(call with,typos,typos)
	$(call with,actionlint,actionlint)

check-code:
	cargo fmt --all -- --check
	@# Clippy runs within this build.
	tests/run.py --list >/dev/null
	$(call with,cargo-machete,cargo machete)
	$(call with,cargo-deny,cargo deny check bans licenses sources)
	$(call with,cargo-deny,if cargo deny fetch db; then cargo deny check advisories; else echo 'skipped: cargo-deny needs its database of advisories'; fi)
	cargo test --workspace --doc
	RUSTDOCFLAGS='-D warnings' cargo doc --workspace --no-deps
	tests/alone.sh

clean:
	cargo clean
