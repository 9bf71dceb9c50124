# Check format and lints, and run the tests that need no tool. Changes nothing.
verify:
    cargo fmt --all --check
    tests/lint.sh
    cargo clippy --workspace --all-targets --features kubernetes,otlp,s3,testing --locked -- -D warnings
    cargo test --workspace --locked

# Run both tiers of tests. Needs root and the tools of tests/support/install.sh.
test *ARGS:
    tests/run.sh {{ARGS}}

# Run all long suites, or those named, and print a table. `just suites --continue` resumes after an interruption.
suites *ARGS:
    tests/suites/run.sh {{ARGS}}

# Run the tests that StreamSpace v2 failed or never ran, and print a table. RUNTIME: process, or with root docker or kubernetes.
acceptance RUNTIME="process":
    @tests/suites/acceptance.sh {{RUNTIME}}

# Apply automatic fixes: format and lints.
fix:
    cargo fmt --all
    tests/lint.sh --fix
    cargo clippy --workspace --all-targets --features kubernetes,otlp,s3,testing --fix --allow-dirty --allow-staged

# Cause random faults in a cluster of real processes and check the results: --seconds N --seed S --nodes N
# (docs/internals/testing-faults.md).
faults *ARGS:
    REGENT_TEST_FAULTS="{{ARGS}}" cargo test --locked --workspace --features testing --test blackbox suites::faults::long -- --ignored --nocapture

# Upgrade and downgrade a cluster under load, between this tree and a git revision [default: the former version]. Needs root.
upgrade-test OLD="":
    #!/usr/bin/env bash
    set -euo pipefail
    old=$(REGENT_TEST_FORMER={{quote(OLD)}} tests/suites/upgrade/build_former.sh --features kubernetes)/target/debug/regent
    cargo build --locked --target-dir target
    REGENT_TEST_BINARY=$old REGENT_TEST_NEXT_BINARY=target/debug/regent tests/suites/run.sh upgrade

# Simulate clusters with random faults: `just simulate --seeds 1000`, or one of them again: `just simulate --seed 17`.
simulate *ARGS:
    cargo run --release --locked -p regent-simulation --features testing --bin simulate -- {{ARGS}}

# Simulate each tolerable fault on slow disks and networks, and check that it costs no lease and no working leader.
simulate-availability *ARGS="--seeds 10":
    for environment in 0:0 300:0 20:100 0:200 300:200 1000:0 1000:200; do \
        cargo run --release --locked -p regent-simulation --features testing --bin simulate -- --availability $environment {{ARGS}} || exit; \
    done

# Run the property tests with new random seeds, and stop at the first failure.
properties ROUNDS="20":
    #!/usr/bin/env bash
    set -euo pipefail
    for _ in $(seq {{ROUNDS}}); do
        export PROPTEST_RNG_SEED=$((RANDOM << 15 | RANDOM))
        echo "PROPTEST_RNG_SEED=$PROPTEST_RNG_SEED"
        tests/run.sh --status-level fail --filterset \
            'binary(state) or binary(properties) or package(regent-history) or test(/::any_save_is_restored_over_any_other$/)'
    done

# Compare etcd and Regent on this machine: rates, latencies, CPU and memory (benches/load/README.md).
bench-etcd *ARGS:
    etcd=$(benches/install.sh etcd) && PATH="$etcd:$PATH" \
        cargo run --release --locked --manifest-path benches/load/Cargo.toml -- {{ARGS}}

# Compare the writes of etcd and Regent on limited disks, with a round trip of 1 ms; needs root and FUSE.
bench-cloud *ARGS:
    cargo build --release --locked --manifest-path benches/load/Cargo.toml
    etcd=$(benches/install.sh etcd) && PATH="$etcd:$PATH" benches/cloud.py {{ARGS}}

# Compare the command log with a work queue of NATS JetStream.
bench-nats *ARGS:
    nats=$(benches/install.sh nats) && PATH="$nats:$PATH" \
        cargo run --release --locked --manifest-path benches/load/Cargo.toml -- --commands {{ARGS}}

# Compare commands of the Python client with the same queue through nats-py.
bench-nats-python *ARGS:
    cargo build --release --locked
    tests/support/install.sh nats_py
    nats=$(benches/install.sh nats) && target/tools/nats_py/venv/bin/python benches/nats_python.py \
        --regent target/release/regent --nats "$nats/nats-server" {{ARGS}}

# Compare Nomad and Regent on this machine: starts, memory, restarts and a lost machine; needs root and busybox-static.
bench-nomad *ARGS:
    cargo build --release --locked
    nomad=$(benches/install.sh nomad) && benches/nomad.py --regent target/release/regent --nomad "$nomad/nomad" {{ARGS}}

# Measure one command to 1,000 and to 10,000 agents, and compare `agent serve` with the minions of Salt; needs root.
bench-fleet *ARGS:
    cargo build --release --locked
    tests/support/install.sh salt
    target/tools/salt/venv/bin/python -B benches/fleet.py --regent target/release/regent {{ARGS}}

# Time each feature through REST, the command line, Python and Rust.
bench-surface *ARGS:
    cargo build --release --locked --package regent --package regent-bench-client
    tests/support/install.sh python
    target/tools/python/venv/bin/python -B benches/surface.py --regent target/release/regent \
        --rust-client target/release/regent-bench-client {{ARGS}}

# Draw the chart of docs/reference/performance.md from the last results of bench-etcd, bench-cloud, bench-nats and bench-nomad.
bench-chart:
    benches/chart.py --etcd benches/load/target/report/bench.json benches/load/target/report/cloud-*/bench.json \
        --nats benches/load/target/report/commands.json --nomad target/nomad.json > target/bench.svg
    mv target/bench.svg docs/images/bench.svg

# Compare the time to elect a leader with etcd's, on slow disks and networks; needs strace.
bench-elections *ARGS:
    cargo build --release --locked
    etcd=$(benches/install.sh etcd) && PATH="$etcd:$PATH" benches/elections.py --regent target/release/regent {{ARGS}}

# Measure how fast sessions recover from the loss of their program or machine; needs bubblewrap and slirp4netns.
bench-failover:
    cargo build --release --locked
    benches/failover.py --regent target/release/regent

# Measure how fast a session starts behind 9,000 queued ones that no agent can run.
bench-queue:
    cargo build --release --locked
    benches/fair_queue.py --regent target/release/regent

# Count instructions, allocations and wake-ups for each request, and compare them with their limits; needs valgrind and strace.
bench-counts:
    cargo build --release --locked
    benches/counts.py --regent target/release/regent

# Measure a cluster with 10,000 agents that reconnect at once, and with more writers than it can serve.
bench-overload:
    cargo build --release --locked
    benches/overload.py --regent target/release/regent

# Fill the budget with the largest records, and measure the memory of the nodes in lists, restarts and overload.
bench-budget:
    cargo build --release --locked
    benches/budget.py --regent target/release/regent

# Measure the longest wait of a write while an agent with 5,000 sessions and aged homes is lost.
bench-lost-agent:
    cargo build --release --locked -p regent -p regent-states
    benches/lost_agent.py --regent target/release/regent --aged-homes target/release/aged_homes

# Build the documentation as a site in target/site/html, and check its links; needs micromamba.
docs:
    tests/suites/run.sh site

# Start three nodes and an agent on this machine.
dev *ARGS:
    cargo run -- dev {{ARGS}}

# Build the files of a release in target/packages, for amd64 and arm64 or one of them (docs/internals/releasing.md).
release *ARCHITECTURES:
    deploy/release/build.sh {{ARCHITECTURES}}

# Check licences, sources and advisories of all dependencies (needs cargo-deny).
deny:
    cargo deny check

# Fuzz one decoder, or all of them one after the other (tests/decoders/fuzz/README.md).
fuzz TARGET="all" SECONDS="60":
    #!/usr/bin/env bash
    set -euo pipefail
    cargo run --quiet --locked -p regent-decoders --features testing --example seeds -- tests/decoders/fuzz/corpus
    # The fuzzer has a workspace of its own, and must use the same versions as the program.
    cp Cargo.lock tests/decoders/fuzz
    targets={{TARGET}}
    [ "$targets" != all ] || targets=$(cargo +nightly fuzz list --fuzz-dir tests/decoders/fuzz)
    for target in $targets; do
        # An input of at most 64 KiB fails if it allocates 256 MiB in one piece or takes 10 s.
        cargo +nightly fuzz run --fuzz-dir tests/decoders/fuzz "$target" -- -max_total_time={{SECONDS}} \
            -max_len=65536 -timeout=10 -malloc_limit_mb=256 -print_final_stats=1
    done
