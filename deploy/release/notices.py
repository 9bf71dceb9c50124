#!/usr/bin/env python3
"""Writes the licence texts and the CycloneDX SBOM of a static binary. Fails if a component has no licence.

    deploy/release/notices.py RUST_TARGET C_COMPILER OUT

Tools for Cargo or npm each see only a part of the binary. It consists of crates, C libraries inside crates, the console's
npm packages, Rust's standard library, glibc and libgcc. The programs for macOS and Windows have only crates and Rust's
library, so C_COMPILER is ignored for them.
"""

import html
import json
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

ROOT = Path(__file__).resolve().parents[2]
LICENCE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)(?!.*\.(rs|js|ts|py)$)", re.IGNORECASE)
# Name and licence of the C library in each crate that has one. The crate's licence may cover only its Rust code.
C_LIBRARIES = {
    "ring": ("boringssl", "Apache-2.0 AND ISC"),
    "tikv-jemalloc-sys": ("jemalloc", "BSD-2-Clause"),
    "zstd-sys": ("zstd", "BSD-3-Clause OR GPL-2.0-only"),
}
GLIBC_NOTICE = """\
The GNU C Library (glibc) is linked statically and is under the GNU LGPL 2.1 or later. You may change glibc, link Regent
with your version, and reverse engineer Regent to debug that change. To link it, install your glibc and run
`deploy/image/build.sh --binary-only` in Regent's source. If you pass this program on, include this file, and make the source
of Regent and of this version of glibc available.

"""
PREFACE = """\
Software in Regent {version} for {target}

Regent is under the Apache License 2.0. Its program includes the components below. Where a component offers a choice of
licences, Regent uses the most permissive one.

{glibc}Components under the Mozilla Public License 2.0 are unchanged. Their source is at the place that is named below.
"""


@dataclass
class Component:
    name: str
    version: str
    licence: str
    purl: str
    source: str
    texts: list[str]


def main(target: str, compiler: str, out: str) -> None:
    version = run("deploy/release/version.sh")
    if "linux" in target:
        found = [*system_libraries(compiler), rust_library(), *crates(target, "regent", "full"), *npm_packages()]
    else:
        found = [rust_library(), *crates(target, "regent-cli", "")]

    licences = PREFACE.format(version=version, target=target, glibc=GLIBC_NOTICE if "linux" in target else "")
    first_use: dict[str, str] = {}
    for one in found:
        title = f"{one.name} {one.version}".strip()
        licences += f"\n{'=' * 100}\n{title}\nLicence: {one.licence}\nSource: {one.source}\n"
        for text in one.texts:
            # Hundreds of components have the same text of the Apache licence.
            key = " ".join(text.split())
            licences += (
                f"\n[A text that is printed above, under {first_use[key]}]\n" if key in first_use else f"\n{text}\n"
            )
            first_use.setdefault(key, title)
    Path(out, "THIRD-PARTY-LICENSES.txt").write_text(licences, encoding="utf-8")

    regent = {"type": "application", "name": "regent", "version": version, "licenses": [{"expression": "Apache-2.0"}]}
    components = [
        {"type": "library", "name": one.name, "purl": one.purl, "licenses": [{"expression": one.licence}]}
        | ({"version": one.version} if one.version else {})
        for one in found
    ]
    sbom = {"bomFormat": "CycloneDX", "specVersion": "1.6", "metadata": {"component": regent}, "components": components}
    Path(out, "sbom.cdx.json").write_text(json.dumps(sbom, indent=1) + "\n", encoding="utf-8")


def system_libraries(compiler: str) -> Iterator[Component]:
    """Returns the libraries that the C compiler links, as the distribution describes them."""
    distribution = run("sh", "-c", ". /etc/os-release; echo $ID")
    for name, file, licence, text in [
        ("glibc", "libc.a", "LGPL-2.1-or-later", "LGPL-2.1"),
        ("libgcc", "libgcc_eh.a", "GPL-3.0-or-later WITH GCC-exception-3.1", "GPL-3"),
    ]:
        path = Path(run(compiler, f"-print-file-name={file}")).resolve()
        package = run("dpkg-query", "--search", str(path)).split(": ")[0]
        fields = "${Package}|${Version}|${source:Package}|${source:Version}|${Built-Using}"
        package, version, source, source_version, built_using = run("dpkg-query", "-W", "-f", fields, package).split(
            "|"
        )
        # The packages of cross compilers are built from the source of other packages.
        sources = ", ".join(filter(None, [f"{source} (= {source_version})", built_using]))
        texts = [read(Path("/usr/share/doc", package, "copyright")), read(Path("/usr/share/common-licenses", text))]
        purl = f"pkg:deb/{distribution}/{package}@{quote(version)}?upstream={source}"
        yield Component(name, version, licence, purl, f"source packages of {distribution.title()}: {sources}", texts)


def rust_library() -> Component:
    version = run("rustc", "--version").split()[1]
    text = html.unescape(re.sub(r"<[^>]*>", "", read(rust_documents() / "COPYRIGHT-library.html")))
    text = re.sub(r"\n\s*\n", "\n\n", text).strip()
    purl = f"pkg:github/rust-lang/rust@{version}"
    return Component("rust-std", version, "MIT OR Apache-2.0", purl, "https://github.com/rust-lang/rust", [text])


def crates(target: str, package: str, features: str) -> Iterator[Component]:
    options = ["--locked", "--features", features]
    # `cargo metadata` alone also lists what only tests and build scripts use.
    tree = run(
        "cargo", "tree", *options, "--package", package, "--target", target, "--edges", "normal", "--prefix", "none"
    )
    used = {tuple(line.split()[:2]) for line in tree.splitlines()}
    metadata = run("cargo", "metadata", *options, "--filter-platform", target, "--format-version", "1")
    for crate in json.loads(metadata)["packages"]:
        name, version, folder = crate["name"], crate["version"], Path(crate["manifest_path"]).parent
        if crate["source"] is None or (name, f"v{version}") not in used:
            continue
        source = f"https://crates.io/crates/{name}/{version}"
        # Old crates write `/` for `OR`.
        licence = re.sub(r"\s*/\s*", " OR ", crate["license"] or "")
        texts = licence_texts(f"the crate {name}", licence, folder, crate["authors"])
        yield Component(name, version, licence, f"pkg:cargo/{name}@{quote(version)}", source, texts)
        if crate["links"] and any(folder.rglob("*.c")):
            if name not in C_LIBRARIES:
                sys.exit(f"the crate {name} contains a C library; add it to C_LIBRARIES in deploy/release/notices.py")
            library, licence = C_LIBRARIES[name]
            # Such crates have versions like 2.1.2+zstd.1.5.7.
            bundled = version.partition("+")[2].removeprefix(f"{library}.")
            purl = f"pkg:generic/{library}@{bundled}".rstrip("@")
            yield Component(
                library, bundled, licence, purl, source, [f"[Part of the crate {name}, which has the text]"]
            )


def npm_packages() -> Iterator[Component]:
    """Returns the packages that build the console. They include the bundler, which adds code of its own."""
    with tempfile.TemporaryDirectory() as work:
        for file in ["package.json", "package-lock.json"]:
            shutil.copy(ROOT / "console" / file, work)
        run(
            "npm",
            "ci",
            "--omit=dev",
            "--omit=optional",
            "--ignore-scripts",
            "--no-audit",
            "--no-fund",
            "--prefix",
            work,
        )
        for path, package in json.loads(read(Path(work, "package-lock.json")))["packages"].items():
            if not path or package.get("dev") or package.get("optional"):
                continue
            name, version, licence = path.rpartition("node_modules/")[2], package["version"], package.get("license", "")
            texts = licence_texts(f"the npm package {name}", licence, Path(work, path), [])
            source = f"https://www.npmjs.com/package/{name}/v/{version}"
            yield Component(name, version, licence, f"pkg:npm/{quote(name)}@{version}", source, texts)


def licence_texts(subject: str, licence: str, folder: Path, authors: list[str]) -> list[str]:
    """Returns all licence files of a package, and the standard texts if it has none at its top level."""
    if not licence or licence.startswith(("UNLICENSED", "SEE LICEN")):
        sys.exit(f"{subject} declares no licence; replace it, or ask its authors to declare one")
    files = sorted(file for file in folder.rglob("*") if LICENCE_FILE.match(file.name) and file.is_file())
    texts = [read(file) for file in files]
    if not any(file.parent == folder for file in files):
        texts.append(f"Authors: {', '.join(authors) or f'the authors of {subject}'}")
        names = re.split(r" OR | AND | WITH ", re.sub(r"[()]", "", licence))
        standards = [rust_documents() / "licenses" / f"{name}.txt" for name in names]
        if not re.search(" AND | WITH ", licence):
            # Any one of the alternatives is enough.
            standards = [standard for standard in standards if standard.exists()] or standards
        for standard in standards:
            if not standard.exists():
                sys.exit(
                    f"{subject} has no licence file, and {standard} is missing; ask its authors to include the text"
                )
            texts.append(read(standard))
    return texts


def rust_documents() -> Path:
    return Path(run("rustc", "--print", "sysroot"), "share/doc/rust")


def read(file: Path) -> str:
    return file.read_text(encoding="utf-8", errors="replace").strip("\n")


def run(*command: str) -> str:
    result = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, encoding="utf-8")
    if result.returncode != 0:
        sys.exit(f"cannot list the components: `{' '.join(command)}` failed")
    return result.stdout.strip()


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    main(*sys.argv[1:])
