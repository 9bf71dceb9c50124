#!/usr/bin/env bash
# Defines the commands of each suite. run.sh starts this script as a process of its own, so that `set -e` applies, and the
# variables of one suite do not reach the next. docs/internals/testing.md describes the suites.
#
#   tests/suites/suite.sh NAME | --list
set -euo pipefail
cd "$(dirname "$0")/../.."

tools=$PWD/target/tools
# Tests transfer a GiB, and not an eighth of it as in `cargo test`.
export REGENT_FULL_TRANSFERS=1

main() {
  case $1 in
    --list) compgen -A function suite_ | sed 's/^suite_//' ;;
    *) "suite_$1" ;;
  esac
}

# Runs the tests in Rust that a filter of nextest selects. Fails if it selects none.
run_tests() { tests/run.sh --profile suites --test-threads "$1" --filterset "$2"; }

# Builds target/debug/regent as the tests do, so that a build for them is used again.
build() { tests/run.sh --test blackbox --no-run; }

# Puts the programs that tests/support/install.sh installed for a suite on the PATH.
use_tools() { PATH=$tools/$1/venv/bin:$tools/$1/conda/bin:$tools/$1/node_modules/.bin:$PATH; }

use_go() {
  use_tools go
  export GOCACHE=$tools/go/cache GOPATH=$tools/go/path GOTOOLCHAIN=local CGO_ENABLED=1
  # Only for Go: with another CC, Cargo would compile most crates again.
  go() { CC=gcc command go "$@"; }
}

suite_acceptance() {
  local word output
  # RUNTIME, or FAULT:ROW for a seeded fault that must fail this row.
  for word in ${REGENT_TEST_CASES:-process docker kubernetes sessions-not-adopted:3.1 pending-commands-lost:3.2 retry-applied-twice:each}; do
    if [[ $word != *:* ]]; then
      tests/suites/acceptance.sh "$word"
      continue
    fi
    output=$(REGENT_TEST_FAULT=${word%:*} run_tests 1 'test(=acceptance::on_processes)' 2>&1) || true
    grep -E "\| ${word#*:} .*\| FAILED \|" <<< "$output" || { echo "$output"; return 1; }
  done
}

suite_kubernetes() {
  tests/run.sh --no-run
  tests/support/kubernetes/cluster.sh run -- \
    tests/run.sh --profile suites --test-threads 9 --filterset 'binary(kubernetes) or test(/^suites::kubernetes::/)'
}

suite_helm() {
  use_tools helm
  use_tools saves
  tests/suites/helm/render.sh
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  REGENT_TEST_BINARY=$(realpath "${REGENT_TEST_BINARY:-target/debug/regent}")
  [ -n "${REGENT_TEST_FORMER_BINARY-}" ] ||
    REGENT_TEST_FORMER_BINARY=$(tests/suites/upgrade/build_former.sh --features kubernetes)/target/debug/regent
  export REGENT_TEST_BINARY REGENT_TEST_FORMER_BINARY
  # Not below target, because the paths of Docker's sockets must be short. It remains after a failure.
  local work
  work=$(mktemp -d -t regent-helm.XXXXXX)
  tests/suites/helm/images.sh "$work"
  tests/support/kubernetes/cluster.sh run -- tests/suites/helm/cases.sh "$work"
  rm -r "$work"
}

suite_docker() {
  # The longest tests of the runtime are in the suite `engines`.
  local skipped='^suites::'
  # The engine of Debian 12 has no CDI.
  [ -n "${REGENT_TEST_DOCKER_BIN-}" ] || skipped+='|^gpus::cdi_'
  run_tests "${1:-4}" "test(/^suites::docker::/) or (binary(docker) and not test(/$skipped/))"
}

suite_docker_new() {
  export REGENT_TEST_DOCKER_BIN=$tools/docker_new/bin
  "$REGENT_TEST_DOCKER_BIN/dockerd" --version
  # This engine compresses the image of the agent's program, which keeps a core busy in each test.
  suite_docker 2
}

suite_engines() {
  use_tools saves
  # Each test runs a whole deployment.
  run_tests 2 'test(/^suites::engines::/) or binary(docker) and test(/^suites::/)'
}

suite_failover() {
  run_tests 7 'test(/^suites::failover::/)'
}

suite_sandbox() {
  run_tests 2 'binary(process) and test(/^suites::/)'
}

suite_saves() {
  use_tools saves
  run_tests 3 'test(/^suites::saves::/)'
}

suite_machines() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  local cases
  read -ra cases <<< "${REGENT_TEST_CASES-}"
  /usr/bin/python3 -Bu tests/suites/machines/run.py "${REGENT_TEST_BINARY:-target/debug/regent}" "${cases[@]}"
}

suite_fleet() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  local cases
  read -ra cases <<< "${REGENT_TEST_CASES-}"
  /usr/bin/python3 -Bu tests/suites/fleet/run.py "${REGENT_TEST_BINARY:-target/debug/regent}" "${cases[@]}"
}

suite_space() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  use_tools saves
  local cases
  read -ra cases <<< "${REGENT_TEST_CASES-}"
  /usr/bin/python3 -Bu tests/suites/space/run.py "${REGENT_TEST_BINARY:-target/debug/regent}" "${cases[@]}"
}

suite_readme() {
  local start=$SECONDS output pid
  # Cargo replaces itself with the program.
  exec {output}< <(exec cargo run --locked -- dev --http-port 0)
  pid=$!
  grep --max-count 1 '^ready ' <&"$output"
  kill "$pid"
  wait "$pid"
  echo "cargo run -- dev: $((SECONDS - start)) s"
  tests/suites/readme.sh target/debug/regent
  start=$SECONDS
  unset REGENT_FULL_TRANSFERS
  cargo test --workspace --locked --config "target.'cfg(unix)'.runner = '$PWD/tests/support/bare.sh'"
  echo "cargo test --workspace: $((SECONDS - start)) s"
  cargo clippy --workspace --all-targets --locked -- -D warnings
}

suite_pauses() {
  unset REGENT_FULL_TRANSFERS
  cargo test --workspace --locked --no-run
  tests/support/pauses.py cargo test --workspace --locked --no-fail-fast
}

suite_faults() {
  run_tests 1 'test(/^suites::faults::/)'
}

suite_consensus() {
  run_tests 2 'binary(simulation) and test(/^(availability|faults)::/)'
}

suite_simulation() {
  # With optimisation, because it runs hundreds of seeds.
  cargo nextest run --locked --release --package regent-simulation --features testing --profile suites --run-ignored all
}

suite_streams() {
  export REGENT_TEST_AUTOBAHN=$tools/autobahn/conda/bin/python
  run_tests 2 'test(/^suites::streams::/) or test(/^session_(failover::|programs::programs_run)/)'
}

suite_desktop() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  local word runtime cases
  for word in ${REGENT_TEST_CASES:-sandbox docker kubernetes}; do
    IFS=: read -r runtime cases <<< "$word"
    [[ $runtime != docker && $runtime != kubernetes ]] || tests/suites/desktop/image.sh "$tools/desktop"
    REGENT_TEST_BINARY=${REGENT_TEST_BINARY:-target/debug/regent} tests/suites/desktop/run.sh "$runtime" ${cases:+"$cases"}
  done
}

suite_problems() {
  # The mounts of a failed test end with this namespace.
  unshare --mount tests/run.sh --profile suites --test-threads 6 --success-output immediate --filterset 'test(/^suites::problems::/)'
}

suite_proxies() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  # All processes and networks of the test end with its namespaces.
  REGENT_TEST_BINARY=$(realpath "${REGENT_TEST_BINARY:-target/debug/regent}") \
    unshare --net --pid --mount-proc --kill-child /usr/bin/python3 -Bu tests/suites/proxies/cases.py
}

suite_console() {
  export REGENT_CONSOLE=required
  # The types of the API come from the program.
  build
  console/check.sh
  run_tests 2 'test(/^suites::console::/)'
}

suite_go() {
  use_go
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  export REGENT_TEST_BINARY=${REGENT_TEST_BINARY:-$PWD/target/debug/regent}
  go -C clients/go test -race -count 1 .
}

suite_python() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  REGENT_TEST_BINARY=$(realpath "${REGENT_TEST_BINARY:-target/debug/regent}")
  use_tools python
  (
    cd clients/python
    # Sandboxes cannot reach loopback, so the Hub of the tests needs another address. It gets one in a separate network.
    export REGENT_TEST_BINARY REGENT_TEST_ADDRESS=192.0.2.1
    # shellcheck disable=SC2016 # The inner shell expands the variable.
    unshare --net sh -ec 'ip link set lo up; ip address add "$REGENT_TEST_ADDRESS" dev lo; exec timeout --foreground -s INT 20m pytest -q'
  )
}

suite_agents() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  REGENT_TEST_BINARY=$(realpath "${REGENT_TEST_BINARY:-target/debug/regent}")
  export REGENT_TEST_BINARY
  use_tools python
  (cd clients/python && timeout --foreground -s INT 60m pytest -qs tests/{former_client,agent_under_faults,diary_under_faults}.py)
}

suite_openapi() {
  build
  use_tools openapi
  REGENT_TEST_BINARY=$PWD/target/debug/regent tests/suites/openapi/run.sh "$tools/openapi"
  run_tests 1 'test(/^suites::openapi::/)'
}

suite_electors() {
  use_go
  go -C tests/suites/electors build -race -buildvcs=false -o "$tools/electors/candidate" .
  # A data race ends the candidate, which fails the test.
  export GORACE=halt_on_error=1
  export REGENT_TEST_GO_CANDIDATE=$tools/electors/candidate REGENT_TEST_PYTHON=$tools/electors/venv/bin/python
  run_tests 1 'test(/^suites::electors::/)'
}

suite_release() {
  [ -n "${REGENT_TEST_BINARY-}${REGENT_TEST_PACKAGES-}" ] || build
  use_tools release
  tests/suites/release.sh "${REGENT_TEST_PACKAGES:-${REGENT_TEST_BINARY:-target/debug/regent}}"
}

suite_set_up() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  local cases
  read -ra cases <<< "${REGENT_TEST_CASES-}"
  /usr/bin/python3 -Bu tests/suites/set_up/run.py "${REGENT_TEST_BINARY:-target/debug/regent}" "${cases[@]}"
}

suite_site() {
  use_tools site
  tests/suites/site/run.sh
}

suite_team() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  tests/suites/team/run.sh "${REGENT_TEST_BINARY:-target/debug/regent}" "$tools/team"
}

suite_upgrade() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  if [ -z "${REGENT_TEST_NEXT_BINARY-}" ]; then
    tests/suites/upgrade/build_next.sh
    export REGENT_TEST_NEXT_BINARY=target/upgrade/next/target/debug/regent REGENT_TEST_NEXT_IS_PATCHED=1
  fi
  local cases
  read -ra cases <<< "${REGENT_TEST_CASES-}"
  /usr/bin/python3 -Bu tests/suites/upgrade/run.py "${REGENT_TEST_BINARY:-target/debug/regent}" "${cases[@]}"
}

suite_deb_upgrade() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  use_tools release
  if [ -z "${REGENT_TEST_FORMER_PACKAGES-}" ]; then
    local former
    former=$(tests/suites/upgrade/build_former.sh --features kubernetes)
    REGENT_TEST_FORMER_PACKAGES=$(tests/suites/upgrade/package.sh "$former")
  fi
  [ -n "${REGENT_TEST_PACKAGES-}" ] || REGENT_TEST_PACKAGES=$(tests/suites/upgrade/package.sh .)
  export REGENT_TEST_FORMER_PACKAGES REGENT_TEST_PACKAGES
  NODE_PATH=$tools/workplace/node_modules \
    /usr/bin/python3 -Bu tests/suites/workplace/deb_upgrade.py "${REGENT_TEST_BINARY:-target/debug/regent}"
}

suite_vm() {
  # On an emulated processor, a debug build misses the default timeouts.
  [ -n "${REGENT_TEST_BINARY-}" ] || cargo build --release --locked
  local cases
  read -ra cases <<< "${REGENT_TEST_CASES-}"
  tests/suites/vm/run.sh "${REGENT_TEST_BINARY:-target/release/regent}" "${cases[@]}"
}

suite_windows() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  tests/suites/windows/run.sh "${REGENT_TEST_BINARY:-target/debug/regent}"
}

suite_workplace() {
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  NODE_PATH=$tools/workplace/node_modules /usr/bin/python3 -Bu tests/suites/workplace/run.py "${REGENT_TEST_BINARY:-target/debug/regent}"
}

suite_year() {
  # A debug build is too slow, and only a test build can let weeks pass.
  local flags=(--release --features regent-cli-linux/testing)
  [ -n "${REGENT_TEST_BINARY-}" ] || cargo build --locked "${flags[@]}" --target-dir target/year/build
  [ -n "${REGENT_TEST_FORMER_BINARY-}" ] ||
    REGENT_TEST_FORMER_BINARY=$(tests/suites/upgrade/build_former.sh "${flags[@]}")/target/release/regent
  local live=(/usr/bin/python3 -Bu tests/suites/year/run.py "${REGENT_TEST_BINARY:-target/year/build/release/regent}")
  live+=(--former "$REGENT_TEST_FORMER_BINARY")
  local arguments fault
  read -ra arguments <<< "${REGENT_TEST_CASES-}"
  "${live[@]}" "${arguments[@]}"
  [ ${#arguments[@]} = 0 ] || return 0
  for fault in acknowledged-before-synced host-lease-ignored manifests-ignored; do
    "${live[@]}" --fault "$fault"
  done
}

# Whether every workload runs, not how fast.
suite_bench() {
  build
  local regent=$PWD/target/debug/regent
  (
    cd benches/load
    cargo fmt --check
    cargo clippy --all-targets --locked -- -D warnings
    cargo test --locked
    cargo run --locked -- --smoke --regent "$regent"
  )
}

main "$@"
