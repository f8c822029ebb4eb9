name: Set up
description: Adds what the scripts in .ci expect to the Rust image.
runs:
  using: composite
  steps:
    # The checkout belongs to the runner's user, and the container runs as root.
    - run: git config --system --add safe.directory '*'
      shell: bash
    - run: rustup component add clippy rustfmt
      shell: bash
    - uses: actions/setup-node@v6
      with:
        node-version-file: compat/package.json
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
