#!/bin/sh
# Writes the lock files of install.sh for the versions below, with their newest dependencies. Needs uv.
set -eu
cd "$(dirname "$0")"

# lock_pypi PACKAGE VERSION OLDEST_PYTHON [FLAG OF UV]
lock_pypi() {
  echo "$1==$2" | uv pip compile --quiet --upgrade --universal --python-version "$3" --generate-hashes --only-binary :all: \
    --no-header --no-annotate --output-file "$1.txt" ${4:+"$4"} -
}

# lock_conda PACKAGE VERSION PLATFORM...
# Each line has the platform of the machine, the SHA-256 of a package, and its path in conda-forge.
lock_conda() {
  uv run --quiet --no-project --with-requirements py-rattler.txt python - "$@" << 'END'
import asyncio, pathlib, sys
from rattler import BuildString, GenericVirtualPackage, PackageName, Version, solve

name, version, *platforms = sys.argv[1:]
oldest = {"__glibc": "2.35", "__linux": "5.15", "__unix": "0"}
system = [GenericVirtualPackage(PackageName(key), Version(value), BuildString("0")) for key, value in oldest.items()]
lines = []
for platform in platforms:
    packages = solve(["conda-forge"], [f"{name}=={version}"], platforms=[platform, "noarch"], virtual_packages=system)
    for package in sorted(asyncio.run(packages), key=lambda package: package.file_name):
        lines.append(f"{platform} {package.sha256.hex()} {package.subdir}/{package.file_name}\n")
pathlib.Path(f"{name}.txt").write_text("".join(lines))
END
}

lock_pypi selkies 2.3.3 3.10
lock_pypi jupyterlab 4.7.1 3.11
lock_pypi py-rattler 0.30.2 3.10
lock_conda code-server 4.114.0 linux-64
lock_conda micromamba 2.9.0 linux-64 linux-aarch64
