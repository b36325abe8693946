name: Wheels

on:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

jobs:
  linux:
    name: Linux wheels, pure-Python wheel and sdist
    runs-on: ubuntu-latest
    env:
      PIP_CONSTRAINT: ${{ github.workspace }}/.ci/constraints.txt
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        id: free-threaded
        with:
          python-version: "3.14t"
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: .ci/wheels dist
      - run: .ci/wheels dist
        env:
          PYTHON: ${{ steps.free-threaded.outputs.python-path }}
      - run: pipx run build --sdist
      - uses: actions/upload-artifact@v6
        with:
          name: dist-linux
          path: dist/*
          if-no-files-found: error

  macos:
    name: macOS
    runs-on: macos-latest
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: pipx run --spec cibuildwheel==4.4.0 cibuildwheel --output-dir dist
      - uses: actions/upload-artifact@v6
        with:
          name: dist-macos
          path: dist/*
          if-no-files-found: error
