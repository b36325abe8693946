name: Wheels

on:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

jobs:
  linux:
    name: Linux, Python ${{ matrix.python }}
    runs-on: ubuntu-latest
    strategy:
      matrix:
        # The first one also builds the abi3 wheels, the pure-Python wheel and the sdist.
        python: ["3.11", "3.12", "3.13", "3.14", "3.14t"]
    env:
      PIP_CONSTRAINT: ${{ github.workspace }}/.ci/constraints.txt
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        id: python
        with:
          python-version: ${{ matrix.python }}
      - run: .ci/wheels dist
        env:
          PYTHON: ${{ steps.python.outputs.python-path }}
      - if: matrix.python == '3.11'
        run: pipx run build --sdist
      - uses: actions/upload-artifact@v6
        with:
          name: dist-linux-${{ matrix.python }}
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
      # A run of its own, because cibuildwheel builds each version only once, and none that an abi3 wheel covers.
      - run: pipx run --spec cibuildwheel==4.4.0 cibuildwheel --output-dir dist
        env:
          CIBW_BUILD: cp311-macosx_*
          ZMQRAFT_LIMITED_API: 1
      - uses: actions/upload-artifact@v6
        with:
          name: dist-macos
          path: dist/*
          if-no-files-found: error
