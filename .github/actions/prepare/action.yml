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
    - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      with:
        shared-key: ${{ inputs.cache-key }}
        # Only `main` saves the cache, because caches of pull requests would evict it.
        save-if: ${{ github.ref == 'refs/heads/main' }}
