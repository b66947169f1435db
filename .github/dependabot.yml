# The Python tools of the tests are pinned by the command at the top of each requirements.in, and the libraries in sdk/
# have no dependencies at run time.
version: 2
updates:
  # The fuzz targets have their own lock file, which must agree with the manifests of the crates that they use.
  - package-ecosystem: cargo
    directories: [/, /tests/fuzz]
    schedule:
      interval: monthly
    cooldown:
      default-days: 7
    commit-message:
      prefix: deps
    groups:
      crates:
        update-types: [minor, patch]

  - package-ecosystem: npm
    directories: [/sdk/typescript, /tests/clients, /tests/clients/generators, /tests/clients/orms]
    schedule:
      interval: monthly
    cooldown:
      default-days: 7
    commit-message:
      prefix: deps
    groups:
      node-tools:
        update-types: [minor, patch]

  - package-ecosystem: github-actions
    directories: [/, /.github/actions/debian-tools]
    schedule:
      interval: monthly
    cooldown:
      default-days: 7
    commit-message:
      prefix: ci
    groups:
      actions:
        patterns: ["*"]
