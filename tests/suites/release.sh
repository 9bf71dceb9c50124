#!/usr/bin/env bash
# Installs and starts each file of a release. `tests/suites/run.sh release` installs the tools and calls this script.
# Requires root.
#
#   tests/suites/release.sh FOLDER|BINARY [CASE...]
#
# A folder contains the files of `just release`. A binary is packaged first.
set -euo pipefail

die() { echo "FAILED: $*" >&2; exit 1; }
[ $# != 0 ] || die "usage: tests/suites/release.sh FOLDER|BINARY [CASE...]"
given=$(realpath -e "$1")
shift
[ $# != 0 ] || set -- refusals checksums archives notices wheels deb images chart
cd "$(dirname "$0")/../.."

source=$PWD
version=$(deploy/release/version.sh)
native=$(dpkg --print-architecture)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# Debian's client. Some machines have a client from another package as well.
export DOCKER=/usr/bin/docker

main() {
  packages=$given
  if [ ! -d "$given" ]; then
    packages=$work/packages
    echo "== package"
    (start_engine; deploy/release/package.sh "$packages" "$given")
  fi
  cd "$work"
  architectures=()
  for arch in amd64 arm64; do
    [ -e "$packages/regent-$version-linux-$arch.tar.gz" ] || continue
    architectures+=("$arch")
    tar -xzf "$packages/regent-$version-linux-$arch.tar.gz"
    mv "regent-$version-linux-$arch" "$arch"
  done
  [ -d "$native" ] || die "$packages has no archive for $native"
  for name; do
    echo "== $name"
    ("case_$name")
  done
  echo "release: $# passed, 0 failed"
}

case_refusals() {
  mkdir tree
  (cd "$source" && cp -r --parents Cargo.toml deploy clients/python/pyproject.toml console/package.json "$work/tree")
  cd tree
  echo '## [Unreleased]' > CHANGELOG.md
  refuses "CHANGELOG.md has no section" deploy/release/version.sh "v$version"
  echo "## [$version] - 2027-01-01" > CHANGELOG.md
  equal "$(deploy/release/version.sh "v$version")" "$version"
  refuses "the tag is v99.0.0" deploy/release/version.sh v99.0.0
  for file in deploy/compose/compose.yaml console/package.json clients/python/pyproject.toml deploy/helm/regent/Chart.yaml; do
    sed -i "s/$version/99.0.0/" "$file"
    refuses "$file" deploy/release/version.sh
  done

  cd deploy/release
  local texts='import notices, sys; notices.licence_texts("the crate x", sys.argv[1], notices.Path("deb"), [])'
  refuses "the crate x declares no licence" python3 -c "$texts" ''
  refuses "the crate x has no licence file" python3 -c "$texts" 'MIT AND LicenseRef-Secret'
}

case_checksums() {
  cd "$packages"
  sha256sum --check --strict --quiet SHA256SUMS
  local files=(*)
  equal "$(wc -l < SHA256SUMS)" $((${#files[@]} - 1))
}

case_archives() {
  for arch in "${architectures[@]}"; do
    for file in LICENSE man/man1/regent{,-server,-agent-run}.1 completions/{regent.bash,regent.fish,_regent} \
      deploy/systemd/regent.service; do
      [ -s "$arch/$file" ] || die "the archive for $arch lacks $file"
    done
    if [ "$arch" = "$native" ]; then
      (start_dev "$arch/regent")
    else
      (start_emulated "$arch")
    fi
  done
}

# Starts a cluster under qemu. The binary starts itself again, so the kernel must know the emulator. Linux 6.7 and newer keep
# that setting in the user namespace.
start_emulated() {
  local qemu=/usr/bin/qemu-x86_64 machine='\x3e'
  if [ "$1" = arm64 ]; then
    qemu=/usr/bin/qemu-aarch64 machine='\xb7'
    for size in 16384 65536; do
      equal "$($qemu -p $size arm64/regent version)" "regent $version"
    done
  fi
  # shellcheck disable=SC2016
  start_dev unshare --user --map-root-user --mount sh -euc 'cd /proc/sys/fs; mount -t binfmt_misc none binfmt_misc
    printf %s "$0" > binfmt_misc/register; exec "$@"' ":qemu:M:18:$machine\\x00::$qemu:" "$work/$1/regent"
}

case_notices() {
  for arch in "${architectures[@]}"; do
    python3 -c '
import sys
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
sys.exit(JsonStrictValidator(SchemaVersion.V1_6).validate_str(sys.stdin.read()))' < "$arch/sbom.cdx.json"
    jq -r '.components[].name' "$arch/sbom.cdx.json" > names
    for name in openraft kube jemalloc zstd @novnc/novnc rust-std glibc libgcc; do
      grep -qxF "$name" names || die "the SBOM for $arch lacks $name"
    done
    ! grep -xE 'proptest|vitest' names || die "the SBOM for $arch lists tools for tests"
    # From glibc, the C code in a crate, and a library inside an npm package.
    for text in "GNU LESSER GENERAL PUBLIC LICENSE" "Jason Evans" "Vitaly Puzrin"; do
      grep -qF "$text" "$arch/THIRD-PARTY-LICENSES.txt" || die "the licences for $arch lack '$text'"
    done
  done
}

case_wheels() {
  /usr/bin/python3 -m venv venv
  PATH=$work/venv/bin:/usr/bin:/bin
  pip install -q --disable-pip-version-check --no-index --no-deps --find-links "$packages" regent-{bin,client}=="$version"
  cmp venv/bin/regent "$native/regent"
  start_dev regent
  eventually "the variables of the cluster" grep -q '^export REGENT_TOKEN=' dev.log
  eval "$(grep '^export ' dev.log)"
  session=$(regent session create demo --wait --output name)
  equal "$(regent session exec "$session" -- echo hello)" hello
}

case_deb() {
  coproc MACHINE { exec "$source/tests/support/systemd/machine.sh" "$work/machine" "$native/regent"; }
  close_on_exit "${MACHINE[1]}" "$MACHINE_PID"
  read -r machine <&"${MACHINE[0]}" || die "the systemd machine did not start"
  local deb=regent_${version}_$native.deb
  inside "cat > $deb" < "$packages/$deb"
  inside "ip address add 10.0.0.1/32 dev lo
    umount /usr/local/bin/regent; rm /usr/local/bin/regent"

  inside "dpkg --install $deb"
  inside 'cat /usr/bin/regent' | cmp - "$native/regent"
  equal "$(property regent ActiveState) $(property regent UnitFileState)" "inactive disabled"
  inside 'regent init --address 10.0.0.1'

  # An upgrade restarts nothing and keeps the settings. The old agent still starts sessions.
  local state='systemctl show --property MainPID,ActiveState regent regent-agent@one; md5sum /etc/regent*/*' before
  before=$(inside "$state")
  inside "dpkg-deb --raw-extract $deb next; echo >> next/usr/bin/regent; sed -i 's/^Version: .*/&+next/' next/DEBIAN/control
    dpkg-deb -Znone --build next next.deb"
  prints "Restart one node after the other" inside 'dpkg --install next.deb'
  equal "$(inside "$state")" "$before"
  session=$(inside 'regent session create demo --wait --output name')
  check_saves
  inside 'systemctl restart regent'
  inside "cmp /proc/$(property regent MainPID)/exe next/usr/bin/regent"

  prints "stopping the sessions" inside 'dpkg --remove regent'
  equal "$(inside 'pgrep -u regent-agent || true')" ''
  equal "$(property regent ActiveState) $(property regent-agent@one ActiveState)" "inactive inactive"
  prints "keeping /var/lib/regent;" inside 'dpkg --purge regent'
  equal "$(inside 'find /etc/systemd /etc/needrestart -name "regent*" 2> /dev/null || true')" ''
  # The cluster, its homes and their saves survive even a purge.
  inside "dpkg --install next.deb; systemctl start regent regent-agent@one; regent session get $session"
  eventually "the home" inside 'regent session exec original -- grep hello note'
  prints note inside 'regent home ls original@first'
}

# Regression: only the static binary needs /dev/urandom, which the sandbox of saves lacked.
check_saves() {
  equal "$(inside 'regent agent list | grep -cw sandbox')" 1
  inside "regent session create demo --name original --home original --wait
    regent session exec original -- sh -c 'echo hello > note'
    regent home snapshot original first
    regent home clone original@first copy
    regent session create demo --name copy --home copy --wait"
  equal "$(inside 'regent session exec copy -- cat note')" hello
}

case_images() {
  start_engine
  local image=regent:$version
  for arch in "${architectures[@]}"; do
    $DOCKER load --quiet --input "$packages/regent-$version-linux-$arch.image.tar.gz"
    equal "$($DOCKER inspect --format '{{.Os}}/{{.Architecture}} {{.Config.User}}' "$image")" "linux/$arch 65532:65532"
    container=$($DOCKER create --platform "linux/$arch" "$image")
    $DOCKER cp "$container:/bin/regent" - | tar -xO | cmp - "$arch/regent"
    $DOCKER cp "$container:/usr/share/doc/regent/THIRD-PARTY-LICENSES.txt" - | tar -xO | cmp - "$arch/THIRD-PARTY-LICENSES.txt"
    $DOCKER cp "$container:/etc/ssl/certs" - | tar -xO > roots.pem
    check_roots
    $DOCKER cp "$container:/usr/share/doc/ca-certificates/copyright" - | tar -xO | grep -F 'Mozilla Public License' > /dev/null
    [ "$arch" = "$native" ] || continue
    equal "$($DOCKER run --rm --read-only --network none "$image" version)" "regent $version"
    check_trust "$image"
  done
}

# The image must trust Let's Encrypt and Amazon, but no private CA of the machine that built it.
check_roots() {
  local file
  for file in /usr/share/ca-certificates/mozilla/{ISRG_Root_X1,Amazon_Root_CA_1}.crt; do
    grep -qxF "$(sed -n 2p "$file")" roots.pem || die "the image lacks $file"
  done
  for file in /usr/local/share/ca-certificates/*.crt; do
    [ ! -e "$file" ] || ! grep -qxF "$(grep -m 1 ^MI "$file")" roots.pem || die "the image trusts $file"
  done
}

# Regression: without CA certificates, a node with a bucket did not start, and no client trusted a public CA.
check_trust() {
  "$native/regent" ca --out ca > /dev/null
  (umask 077; echo regent_the-first-admin-of-this-test > ca/admin.token)
  chown -R 65532:65532 ca
  local node
  # Nothing listens at the endpoint. A node serves while its bucket is down.
  node=$($DOCKER run --detach --read-only --network none --volume /data --volume "$PWD/ca:/etc/regent:ro" --env REGENT_DATA=/data \
    --env AWS_ENDPOINT=https://127.0.0.1:1 --env AWS_ACCESS_KEY_ID=id --env AWS_SECRET_ACCESS_KEY=key "$1" \
    server --node-id 1 --http 127.0.0.1:8000 --peer 127.0.0.1:7000 --members 1=127.0.0.1:7000 --home-store s3://bucket/homes \
    --tls-ca /etc/regent/ca.pem --tls-ca-key /etc/regent/ca.key --bootstrap-token-file /etc/regent/admin.token)
  eventually "the node" serves_or_ended "$node"
  $DOCKER exec "$node" regent whoami > /dev/null || die "the node with a bucket ended: $($DOCKER logs "$node" 2>&1)"

  local run=("$DOCKER" run --rm --network "container:$node" --env "REGENT_TOKEN=$(cat ca/admin.token)")
  local client=("$1" whoami --url https://127.0.0.1:8000)
  refuses 'no CA file is set' "${run[@]}" "${client[@]}"
  prints admin "${run[@]}" --volume "$PWD/ca/ca.pem:/etc/ssl/certs/own.pem:ro" "${client[@]}"
}
serves_or_ended() { $DOCKER exec "$1" regent whoami || [ "$($DOCKER inspect --format '{{.State.Running}}' "$1")" = false ]; }

# The suite `helm` installs the chart.
case_chart() {
  local chart=(--kube-version 1.34.0 --values "$source/tests/suites/helm/own-secrets.yaml" "$packages/regent-$version.tgz")
  helm lint --quiet "${chart[@]}"
  prints "regent:$version" helm template "${chart[@]}"
}

# Starts `regent dev` with this command, waits until it is ready, and stops it when the shell exits.
start_dev() {
  : > dev.log
  "$@" dev --http-port 0 >> dev.log 2>&1 &
  dev=$!
  trap 'kill $dev; wait $dev || true' EXIT
  eventually "the cluster" ready_or_ended
  grep '^ready ' dev.log || die "regent dev ended: $(cat dev.log)"
}
ready_or_ended() { grep -q '^ready ' dev.log || ! kill -0 "$dev"; }

start_engine() {
  coproc ENGINE { exec "$source/tests/support/docker/engine.sh" "$work/engine"; }
  close_on_exit "${ENGINE[1]}" "$ENGINE_PID"
  read -r DOCKER_HOST <&"${ENGINE[0]}" || die "the Docker engine did not start"
  export DOCKER_HOST
}

# Closes the input of an engine or machine when the shell exits, which ends it, and waits for its cleanup.
close_on_exit() {
  # shellcheck disable=SC2034
  input=$1 script=$2
  trap 'exec {input}>&-; wait $script || true' EXIT
}

# Runs shell commands in the systemd machine.
inside() {
  nsenter --target "$machine" --all --root --wd -- env -i PATH=/usr/sbin:/usr/bin HOME=/tmp timeout 300 sh -euc "cd /tmp
    $1"
}
property() { inside "systemctl show --value --property $2 $1"; }

eventually() {
  local what=$1 deadline=$((SECONDS + 300))
  shift
  until "$@" > last.log 2>&1; do
    [ $SECONDS -lt $deadline ] || die "waited in vain for $what: $(cat last.log)"
    sleep 0.2
  done
}

equal() { [ "$1" = "$2" ] || die "line ${BASH_LINENO[0]}: expected '$2', got '$1'"; }

# Checks that a command succeeds and prints this text.
prints() {
  local output
  output=$("${@:2}" 2>&1) || die "${*:2} failed: $output"
  [[ $output = *"$1"* ]] || die "${*:2} did not print '$1': $output"
}

# Checks that a command fails and prints this text.
refuses() {
  local output
  ! output=$("${@:2}" 2>&1) || die "${*:2} succeeded"
  [[ $output = *"$1"* ]] || die "${*:2} did not print '$1': $output"
}

main "$@"
