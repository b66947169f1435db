name: Debian tools
description: Adds what the scripts need, and do not install themselves, to Rust's Debian image.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        apt-get update -q
        apt-get install -q -y --no-install-recommends procps python3-pip python3-venv
        # The clone belongs to the runner's user, and the container runs as root.
        git config --system --add safe.directory "$GITHUB_WORKSPACE"
    - uses: actions/setup-node@53b83947a5a98c8d113130e565377fae1a50d02f # v6.3.0
      with:
        node-version: 26
    - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      with:
        init-shell: none
