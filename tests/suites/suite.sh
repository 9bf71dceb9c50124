#!/usr/bin/env bash
# Defines the commands of each suite. run.sh starts this script as a process of its own, so that `set -e` applies, and the
# variables of one suite do not reach the next. docs/internals/testing.md describes the suites.
#
#   tests/suites/suite.sh NAME | --list
set -euo pipefail
cd "$(dirname "$0")/../.."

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

install_packages() { tests/support/install.sh "$@"; }

suite_kubernetes() {
  install_packages openssh-client postgresql
  tests/support/kubernetes/cluster.sh install
  tests/run.sh --no-run
  tests/support/kubernetes/cluster.sh run -- \
    tests/run.sh --profile suites --test-threads 9 --filterset 'binary(kubernetes) or test(/^suites::kubernetes::/)'
}

suite_helm() {
  install_packages binutils docker.io prometheus python3-yaml util-linux
  tests/support/kubernetes/cluster.sh install
  local tools=$PWD/target/helm
  if [ ! -e "$tools/complete" ]; then
    rm -rf "$tools"
    CONDA_PKGS_DIRS=$tools/downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet --root-prefix "$tools/downloads" \
      --prefix "$tools/conda" --override-channels --channel conda-forge kubernetes-helm=4 coredns
    rm -rf "$tools/downloads"
    touch "$tools/complete"
  fi
  export PATH="$tools/conda/bin:$PATH"
  tests/suites/helm/render.sh
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  REGENT_TEST_BINARY=$(realpath "${REGENT_TEST_BINARY:-target/debug/regent}")
  export REGENT_TEST_BINARY
  # Not below target, because the paths of Docker's sockets must be short. It remains after a failure.
  local work
  work=$(mktemp -d -t regent-helm.XXXXXX)
  tests/suites/helm/images.sh "$work"
  tests/support/kubernetes/cluster.sh run -- tests/suites/helm/cases.sh "$work"
  rm -r "$work"
}

suite_docker() {
  install_packages busybox-static docker.io gcc iproute2 iptables libc6-dev nftables procps python3 runsc util-linux
  # The longest tests of the runtime are in the suite `engines`.
  local skipped='^suites::'
  # The engine of Debian 12 has no CDI.
  [ -n "${REGENT_TEST_DOCKER_BIN-}" ] || skipped+='|^gpus::cdi_'
  run_tests "${1:-4}" "test(/^suites::docker::/) or (binary(docker) and not test(/$skipped/))"
}

suite_docker_new() {
  tests/support/docker/download.sh target/docker-new
  export REGENT_TEST_DOCKER_BIN=$PWD/target/docker-new/bin
  "$REGENT_TEST_DOCKER_BIN/dockerd" --version
  # This engine compresses the image of the agent's program, which keeps a core busy in each test.
  suite_docker 2
}

suite_engines() {
  install_packages bsdutils bubblewrap busybox-static docker-compose docker.io iproute2 iptables procps python3 slirp4netns \
    systemd util-linux
  # Each test runs a whole deployment.
  run_tests 2 'test(/^suites::engines::/) or binary(docker) and test(/^suites::/)'
}

suite_failover() {
  install_packages bubblewrap slirp4netns iproute2 iptables e2fsprogs docker.io busybox-static python3
  run_tests 7 'test(/^suites::failover::/)'
}

suite_sandbox() {
  install_packages bubblewrap ca-certificates default-jdk-headless git iproute2 openssh-server openssl python3-venv slirp4netns
  [ -x /usr/bin/npm ] || install_packages nodejs npm
  run_tests 2 'binary(process) and test(/^suites::/)'
}

suite_saves() {
  install_packages bubblewrap busybox-static docker.io iproute2 iptables python3 restic slirp4netns util-linux
  local garage=$PWD/target/garage
  if [ ! -x "$garage/bin/garage" ]; then
    CONDA_PKGS_DIRS=$garage.downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet \
      --root-prefix "$garage.downloads" --prefix "$garage" --override-channels --channel conda-forge garage=2
    rm -rf "$garage.downloads"
  fi
  PATH=$garage/bin:$PATH run_tests 3 'test(/^suites::saves::/)'
}

suite_machines() {
  install_packages bubblewrap e2fsprogs iproute2 iptables procps restic slirp4netns util-linux
  run_tests 3 'test(/^suites::machines::/)'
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
  install_packages curl jq procps
  tests/suites/readme.sh target/debug/regent
  start=$SECONDS
  unset REGENT_FULL_TRANSFERS
  cargo test --workspace --locked --config "target.'cfg(unix)'.runner = '$PWD/tests/support/bare.sh'"
  echo "cargo test --workspace: $((SECONDS - start)) s"
  cargo clippy --workspace --all-targets --locked -- -D warnings
}

suite_pauses() {
  install_packages python3
  unset REGENT_FULL_TRANSFERS
  cargo test --workspace --locked --no-run
  tests/support/pauses.py cargo test --workspace --locked --no-fail-fast
}

suite_faults() {
  install_packages iproute2 iptables libfaketime strace
  run_tests 1 'test(/^suites::faults::/)'
}

suite_consensus() {
  run_tests 2 'binary(simulation) and test(/^(availability|faults)::/)'
}

suite_simulation() {
  # With optimisation, because it runs hundreds of seeds.
  cargo nextest run --locked --release --package regent-simulation --profile suites --run-ignored all
}

suite_streams() {
  install_packages chromium chromium-driver tigervnc-standalone-server novnc websockify xterm nginx caddy python3-venv \
    postgresql bubblewrap slirp4netns
  local jupyter=$PWD/target/jupyter editor=$PWD/target/code-server
  if [ ! -x "$editor/bin/code-server" ]; then
    # Debian has no package of it.
    CONDA_PKGS_DIRS=$editor.downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet \
      --root-prefix "$editor.downloads" --prefix "$editor" --override-channels --channel conda-forge 'code-server=4.114'
    rm -rf "$editor.downloads"
  fi
  if [ ! -x "$jupyter/bin/jupyter" ]; then
    # Debian's interpreter, because sessions run as users who cannot read one in the home directory of root.
    /usr/bin/python3 -m venv "$jupyter"
    "$jupyter/bin/pip" install -q --disable-pip-version-check 'notebook==7.*'
  fi
  local autobahn=$PWD/target/autobahn
  if [ ! -x "$autobahn/bin/wstest" ]; then
    # The Autobahn test suite needs Python 2.7, which Debian no longer has.
    CONDA_PKGS_DIRS=$autobahn.downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet \
      --root-prefix "$autobahn.downloads" --prefix "$autobahn" --override-channels --channel conda-forge python=2.7 pip
    rm -rf "$autobahn.downloads"
    CFLAGS=-O0 "$autobahn/bin/pip" install -q --disable-pip-version-check 'autobahntestsuite==25.10.1'
  fi
  export REGENT_TEST_AUTOBAHN=$autobahn/bin/python
  export PATH="$jupyter/bin:$editor/bin:$PATH"
  run_tests 2 'test(/^suites::streams::/) or test(/^session_(failover::|programs::programs_run)/)'
}

suite_desktop() {
  install_packages bubblewrap busybox-static curl dnsmasq-base docker.io iproute2 iptables mmdebstrap slirp4netns util-linux
  command -v npm > /dev/null || install_packages nodejs npm
  deploy/templates/install.sh browser code-server desktop jupyterlab
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  local tools=target/desktop word runtime cases
  [ -d $tools/node_modules/pngjs ] || npm install --prefix $tools --ignore-scripts --no-audit --no-fund playwright-core@1.66 pngjs@7
  for word in ${REGENT_TEST_CASES:-sandbox docker kubernetes}; do
    IFS=: read -r runtime cases <<< "$word"
    [[ $runtime != docker && $runtime != kubernetes ]] || tests/suites/desktop/image.sh $tools
    [ "$runtime" != kubernetes ] || tests/support/kubernetes/cluster.sh install
    REGENT_TEST_BINARY=${REGENT_TEST_BINARY:-target/debug/regent} tests/suites/desktop/run.sh "$runtime" ${cases:+"$cases"}
  done
}

suite_problems() {
  install_packages busybox-static docker.io iproute2 iptables libfaketime nftables python3 strace util-linux
  # The mounts of a failed test end with this namespace.
  unshare --mount tests/run.sh --profile suites --test-threads 6 --success-output immediate --filterset 'test(/^suites::problems::/)'
}

suite_proxies() {
  install_packages caddy iproute2 iptables nginx openssl python3 util-linux
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  # All processes and networks of the test end with its namespaces.
  REGENT_TEST_BINARY=$(realpath "${REGENT_TEST_BINARY:-target/debug/regent}") \
    unshare --net --pid --mount-proc --kill-child /usr/bin/python3 -Bu tests/suites/proxies/cases.py
}

suite_console() {
  install_packages chromium python3 tigervnc-standalone-server xterm postgresql
  # The picture of the catalogue must show templates that can run.
  deploy/templates/install.sh browser code-server desktop jupyterlab notebook shell
  export REGENT_CONSOLE=required
  # The types of the API come from the program.
  build
  console/check.sh
  run_tests 2 'test(/^suites::console::/)'
}

suite_go() {
  install_go
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  export REGENT_TEST_BINARY=${REGENT_TEST_BINARY:-$PWD/target/debug/regent}
  gofmt -d clients/go tests/suites/electors
  # Every command has -race, so that the standard library is compiled once.
  go -C clients/go vet -race ./...
  go -C clients/go vet -race clock_other.go
  go -C clients/go test -race -count 1 .
}

suite_python() {
  install_packages python3-venv bubblewrap slirp4netns iproute2 util-linux
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  REGENT_TEST_BINARY=$(realpath "${REGENT_TEST_BINARY:-target/debug/regent}")
  local tools=$PWD/target/python
  # Debian's interpreter, because sandboxes cannot read one in the home directory of root.
  [ -x "$tools/bin/pip" ] || /usr/bin/python3 -m venv "$tools"
  if ! cmp -s clients/python/pyproject.toml "$tools/installed.toml"; then
    "$tools/bin/pip" install -q --disable-pip-version-check --editable 'clients/python[dev]'
    cp clients/python/pyproject.toml "$tools/installed.toml"
  fi
  (
    cd clients/python
    # Sandboxes cannot reach loopback, so the Hub of the tests needs another address. It gets one in a separate network.
    export PATH="$tools/bin:$PATH" REGENT_TEST_BINARY REGENT_TEST_ADDRESS=192.0.2.1
    ruff format --check
    ruff check
    mypy
    # shellcheck disable=SC2016 # The inner shell expands the variable.
    unshare --net sh -ec 'ip link set lo up; ip address add "$REGENT_TEST_ADDRESS" dev lo; exec timeout --foreground -s INT 20m pytest -q'
  )
}

suite_openapi() {
  install_packages python3-venv
  command -v npm > /dev/null || install_packages nodejs npm
  build
  local tools=$PWD/target/openapi
  if [ ! -e "$tools/complete" ] || [ ! -x "$tools/bin/schemathesis" ]; then
    /usr/bin/python3 -m venv "$tools"
    "$tools/bin/pip" install -q --disable-pip-version-check 'openapi-python-client==0.29.*' 'openapi-spec-validator==0.9.*' \
      'schemathesis==4.*'
    npm install --prefix "$tools" --ignore-scripts --no-audit --no-fund @types/node@20 openapi-fetch@0.17 openapi-typescript@7 typescript@5
    touch "$tools/complete"
  fi
  export PATH=$tools/bin:$tools/node_modules/.bin:$PATH
  REGENT_TEST_BINARY=$PWD/target/debug/regent tests/suites/openapi/run.sh "$tools"
  run_tests 1 'test(/^suites::openapi::/)'
}

suite_electors() {
  install_go
  install_packages iproute2 iptables util-linux python3-venv
  local tools=$PWD/target/electors
  [ -x "$tools/bin/pip" ] || /usr/bin/python3 -m venv "$tools"
  "$tools/bin/pip" install -q --disable-pip-version-check --editable clients/python
  go -C tests/suites/electors build -race -buildvcs=false -o "$tools/candidate" .
  # A data race ends the candidate, which fails the test.
  export GORACE=halt_on_error=1
  export REGENT_TEST_GO_CANDIDATE=$tools/candidate REGENT_TEST_PYTHON=$tools/bin/python
  run_tests 1 'test(/^suites::electors::/)'
}

suite_release() {
  install_packages binutils bubblewrap busybox-static ca-certificates docker.io iproute2 iptables jq python3-venv qemu-user \
    slirp4netns systemd util-linux
  local tools=$PWD/target/release-tests
  if [ ! -e "$tools/complete" ]; then
    rm -rf "$tools"
    CONDA_PKGS_DIRS=$tools/downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet --root-prefix "$tools/downloads" \
      --prefix "$tools/conda" --override-channels --channel conda-forge actionlint=1.7 kubernetes-helm=4 shellcheck=0.11
    rm -rf "$tools/downloads"
    /usr/bin/python3 -m venv "$tools"
    "$tools/bin/pip" install -q --disable-pip-version-check 'cyclonedx-python-lib[json-validation]==11.*' 'zizmor==1.33.*'
    touch "$tools/complete"
  fi
  [ -n "${REGENT_TEST_BINARY-}${REGENT_TEST_PACKAGES-}" ] || build
  PATH=$tools/bin:$tools/conda/bin:$PATH \
    tests/suites/release.sh "${REGENT_TEST_PACKAGES:-${REGENT_TEST_BINARY:-target/debug/regent}}"
}

suite_set_up() {
  install_packages bubblewrap chromium curl iproute2 iptables jq libfaketime libnss3-tools openssl pebble procps python3 restic \
    slirp4netns strace systemd util-linux
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  local cases
  read -ra cases <<< "${REGENT_TEST_CASES-}"
  /usr/bin/python3 -Bu tests/suites/set_up/run.py "${REGENT_TEST_BINARY:-target/debug/regent}" "${cases[@]}"
}

suite_site() {
  command -v python3 > /dev/null || install_packages python3
  local tools=$PWD/target/site-tools
  if [ ! -x "$tools/bin/mdbook" ]; then
    CONDA_PKGS_DIRS=$tools.downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet \
      --root-prefix "$tools.downloads" --prefix "$tools" --override-channels --channel conda-forge lychee=0.23 mdbook=0.5
    rm -rf "$tools.downloads"
  fi
  PATH=$tools/bin:$PATH tests/suites/site/run.sh
}

suite_team() {
  install_packages bubblewrap ca-certificates chromium dnsmasq-base git iproute2 jq libnss-wrapper libnss3-tools openssh-server \
    openssl procps python3-venv rsync slirp4netns sudo systemd util-linux
  command -v npm > /dev/null || install_packages nodejs npm
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  local tools=$PWD/target/team
  if [ ! -e "$tools/complete" ]; then
    /usr/bin/python3 -m venv "$tools"
    "$tools/bin/pip" download -q --disable-pip-version-check --dest "$tools/wheels" jupyterlab==4.7.0 cowsay==6.1
    npm install --prefix "$tools" --ignore-scripts --no-audit --no-fund oidc-provider@9.16 playwright-core@1.66
    touch "$tools/complete"
  fi
  tests/suites/team/run.sh "${REGENT_TEST_BINARY:-target/debug/regent}" "$tools"
}

suite_vm() {
  install_packages binutils busybox-static e2fsprogs iproute2 jq mmdebstrap openssh-client procps qemu-system-x86 systemd util-linux
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  local cases
  read -ra cases <<< "${REGENT_TEST_CASES-}"
  tests/suites/vm/run.sh "${REGENT_TEST_BINARY:-target/debug/regent}" "${cases[@]}"
}

suite_windows() {
  install_packages gcc-mingw-w64-x86-64-win32 iproute2 python3 util-linux wine wine64
  [ -n "${REGENT_TEST_BINARY-}" ] || build
  tests/suites/windows/run.sh "${REGENT_TEST_BINARY:-target/debug/regent}"
}

suite_year() {
  install_packages bubblewrap e2fsprogs git iproute2 iptables libfaketime procps python3-matplotlib slirp4netns systemd util-linux
  # A debug build is too slow, and only a test build can let weeks pass.
  [ -n "${REGENT_TEST_BINARY-}" ] || cargo build --release --locked --features regent-cli/testing --target-dir target/year/build
  local live=(unshare --net --mount /usr/bin/python3 -Bu tests/suites/year/run.py "${REGENT_TEST_BINARY:-target/year/build/release/regent}")
  local arguments fault
  read -ra arguments <<< "${REGENT_TEST_CASES-}"
  "${live[@]}" "${arguments[@]}"
  [ ${#arguments[@]} = 0 ] || return 0
  for fault in acknowledged-before-synced host-lease-ignored manifests-ignored; do
    "${live[@]}" --fault "$fault"
  done
}

# Installs Go from conda-forge into target/go, because Debian's is too old. The race detector needs a C compiler.
install_go() {
  local root=$PWD/target/go
  install_packages gcc libc6-dev
  if [ ! -e "$root/complete" ]; then
    if ! command -v micromamba > /dev/null; then
      echo "micromamba is missing, which installs Go from conda-forge; see https://mamba.readthedocs.io" >&2
      exit 1
    fi
    rm -rf "$root"
    CONDA_PKGS_DIRS=$root/downloads MAMBA_REGISTER_ENVS=false micromamba create --yes --quiet \
      --root-prefix "$root/downloads" --prefix "$root/tools" --override-channels --channel conda-forge go-nocgo=1.26
    rm -rf "$root/downloads"
    touch "$root/complete"
  fi
  export PATH="$root/tools/bin:$PATH" GOCACHE=$root/cache GOPATH=$root/path GOTOOLCHAIN=local CGO_ENABLED=1
  # Only for Go: with another CC, Cargo would compile most crates again.
  go() { CC=gcc command go "$@"; }
}

# Whether every workload runs, not how fast.
suite_bench() {
  install_packages bubblewrap busybox-static etcd-server nginx slirp4netns socat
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

main "$@"; exit
