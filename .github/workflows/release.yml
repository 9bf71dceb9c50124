# Publishes a release when a maintainer pushes a tag such as v0.1.0 (docs/internals/releasing.md). Jobs that compile or test have
# no right to publish, and jobs that publish run none of the project's code.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions: {}

concurrency:
  group: release-${{ github.ref }}

jobs:
  ci:
    name: Lint and test
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with:
          persist-credentials: false
      - run: .github/in-debian.sh .ci/run

  suites:
    name: Suites
    permissions:
      contents: read
    # actionlint does not know the syntax that zizmor suggests.
    uses: ./.github/workflows/suites.yml # zizmor: ignore[self-repository]

  advisories:
    name: Advisories
    permissions:
      contents: read
    uses: ./.github/workflows/advisories.yml # zizmor: ignore[self-repository]

  laptop:
    name: macOS and Windows
    permissions:
      contents: read
    uses: ./.github/workflows/laptop.yml # zizmor: ignore[self-repository]

  build:
    name: Build and test the files
    needs: laptop
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@9c091bb21b7c1c1d1991bb908d89e4e9dddfe3e0 # v7.0.0
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: deploy/release/version.sh "$GITHUB_REF_NAME"
      - name: Install the tools
        run: |
          sudo apt-get update -q
          sudo apt-get install -y -q --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross python3-venv qemu-user
          rust=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$rust" --profile minimal --component llvm-tools
          rustup default "$rust"
      - name: Build
        run: REGENT_IMAGE_REPOSITORY="ghcr.io/${GITHUB_REPOSITORY,,}" deploy/release/build.sh
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          pattern: "*-{darwin,msvc}"
          path: target/laptop
      - name: Package the programs for macOS and Windows
        run: deploy/release/laptop.sh target/laptop target/packages
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: packages
          path: target/packages
          if-no-files-found: error
          overwrite: true
      - name: Install and start each file
        run: .github/in-debian.sh env REGENT_TEST_PACKAGES=target/packages tests/suites/run.sh release

  github:
    name: Publish the image, the chart and the files
    needs: [ci, suites, advisories, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      contents: write # creates the release
      packages: write # pushes the image and the chart
      attestations: write # stores the provenance
      id-token: write # signs the provenance
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: packages
      - name: Refuse to replace a release
        run: |
          sha256sum --check SHA256SUMS
          tags=$(gh api --paginate "repos/$GH_REPO/releases" --jq '.[].tag_name')
          if grep -qxF "$GITHUB_REF_NAME" <<< "$tags"; then
            echo "$GITHUB_REF_NAME is already released; use a new version, or delete the release if it is a draft" >&2
            exit 1
          fi
      - uses: actions/attest@59d89421af93a897026c735860bf21b6eb4f7b26 # v4.1.0
        with:
          subject-path: "*"
      - name: Push the image and the chart
        run: |
          version=${GITHUB_REF_NAME#v}
          image=ghcr.io/${GITHUB_REPOSITORY,,}:$version
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          for arch in amd64 arm64; do
            docker load --input "regent-$version-linux-$arch.image.tar.gz"
            docker tag "regent:$version" "$image-$arch"
            docker push "$image-$arch"
          done
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          helm push "regent-$version.tgz" "oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"
      - name: Create the release
        run: |
          source=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "Regent ${GITHUB_REF_NAME#v}" \
            --notes "[Changes]($source/CHANGELOG.md), [installation]($source/docs/operate/install.md)" ./*

  pypi:
    name: Publish ${{ matrix.project }} on PyPI
    needs: github
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        project: [regent-bin, regent-client]
    environment: pypi-${{ matrix.project }}
    permissions:
      id-token: write # PyPI's trusted publishing
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: packages
      - name: Upload
        env:
          PROJECT: ${{ matrix.project }}
        run: pipx run uv==0.13.8 publish --trusted-publishing always "${PROJECT/-/_}"-*.whl
