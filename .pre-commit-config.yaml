# `pre-commit install` runs these before each commit: checks of seconds, the same as in `make lint`.
default_install_hook_types: [pre-commit, commit-msg]
default_stages: [pre-commit]
repos:
  - repo: local
    hooks:
      - id: fmt
        name: format of the Rust code
        entry: cargo fmt --all --check
        language: system
        types: [rust]
        pass_filenames: false
      - id: lint-docs
        name: paths and names in the documentation
        entry: scripts/lint-docs
        language: system
        pass_filenames: false
      - id: lint-links
        name: links in the documentation
        entry: scripts/lint-links
        language: system
        pass_filenames: false
      - id: lint-shell-yaml-spelling
        name: spelling, YAML, workflows and shell scripts
        entry: scripts/lint-shell-yaml-spelling
        language: system
        pass_filenames: false
      - id: lint-lua-sql
        name: Lua and SQL of the backends
        entry: scripts/lint-lua-sql
        language: system
        files: \.(lua|sql)$
        pass_filenames: false
      - id: lint-commits
        name: subject of the commit message
        entry: scripts/lint-commits --message
        language: system
        stages: [commit-msg]
