# Pushing a tag such as v0.2.0 publishes a release. This workflow and the environment `pypi` must be registered as a
# trusted publisher on PyPI, so no token is needed. The action adds the attestations.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag, package and changelog versions match
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -Fx "version = \"$version\"" pyproject.toml
          grep -E "^## ${version//./\\.} \([0-9-]+\)$" CHANGELOG.md

  tests:
    needs: version
    uses: ./.github/workflows/tests.yml

  wheels:
    needs: version
    uses: ./.github/workflows/wheels.yml

  publish:
    needs: [tests, wheels]
    runs-on: ubuntu-latest
    environment: pypi
    permissions:
      id-token: write
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          pattern: dist-*
          path: dist
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@release/v1
      - name: Create the GitHub release
        run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --generate-notes dist/*.whl dist/*.tar.gz
        env:
          GH_TOKEN: ${{ github.token }}
