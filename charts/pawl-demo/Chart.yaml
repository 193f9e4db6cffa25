apiVersion: v2
name: pawl-demo
description: A bank that loses money without a lock, and keeps it with Pawl; includes a demo server for each backend
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.30.0-0"
home: https://github.com/pawl-dev/pawl
icon: https://raw.githubusercontent.com/pawl-dev/pawl/main/docs/icon.svg
sources:
  - https://github.com/pawl-dev/pawl
keywords:
  - lock
  - distributed-lock
  - demo
maintainers:
  - name: The Pawl authors
    url: https://github.com/pawl-dev/pawl
# For Artifact Hub. The test `charts` holds the versions against the chart.
annotations:
  artifacthub.io/license: Apache-2.0
  artifacthub.io/images: |
    - name: pawl-demo
      image: ghcr.io/pawl-dev/pawl-demo:0.2.0
      platforms: [linux/amd64, linux/arm64]
  artifacthub.io/changes: |
    - kind: added
      description: The bank, its load generator, and a demo server for each backend
  artifacthub.io/links: |
    - name: Documentation
      url: https://github.com/pawl-dev/pawl/blob/main/charts/pawl-demo/README.md
