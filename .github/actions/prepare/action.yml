name: Prepare
description: Restores the build cache, and lets git read the work tree from inside a container.
inputs:
  cache-key:
    description: Jobs with the same key build the same things, and share a cache.
    required: true
runs:
  using: composite
  steps:
    - shell: bash
      run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
    - uses: Swatinem/rust-cache@d1527c8f67ef9af357290475d4af4b0fab8f12e0 # v2.9.3
      with:
        shared-key: ${{ inputs.cache-key }}
        # Only `main` saves the cache, because caches of pull requests would evict it.
        save-if: ${{ github.ref == 'refs/heads/main' }}
    # rust-cache keeps only the files of cargo's builds. It restores other directories, such as
    # target/programs, without their files, and an installer can mistake them for complete.
    - name: Remove the directories that the cache has emptied
      shell: bash
      run: |
        shopt -s nullglob
        for directory in target/*; do
          if [ -d "$directory" ] && [ -z "$(find "$directory" -maxdepth 2 -type d -name build)" ]; then
            rm -rf "$directory"
          fi
        done
